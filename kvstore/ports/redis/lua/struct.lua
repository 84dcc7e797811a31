-- The library `struct`: binary records, with the sizes and the byte order of x86-64 on every machine.

local calls, binary, bit = ...
local find, match, rep, reverse, sub = string.find, string.match, string.rep, string.reverse, string.sub
local bad_argument, fail = calls.bad_argument, calls.fail
local INTEGER_BYTES_MAX = 32
local SIZES = {b = 1, B = 1, h = 2, H = 2, i = 4, I = 4, l = 8, L = 8, T = 8, f = 4, d = 8, x = 1, c = 1, ["!"] = 8}
local KINDS = {
  b = "signed", h = "signed", i = "signed", l = "signed", f = "float", d = "float",
  B = "unsigned", H = "unsigned", I = "unsigned", L = "unsigned", T = "unsigned",
  x = "padding", c = "chars", s = "string",
}

-- Returns a function that reads the next option of a format. Given the offset in the record, it returns the
-- option, its size, the padding before it, and whether it is big-endian. An option that is not a field has size 0.
local function options_of(format)
  format = match(format, "^%Z*")
  local at, alignment, is_big = 1, 1, false
  return function(offset)
    if at > #format then return end
    local option = sub(format, at, at)
    local digits = find("ciI!", option, 1, true) and match(format, "^%d*", at + 1) or ""
    local size = tonumber(digits) or SIZES[option] or 0
    at = at + 1 + #digits
    if size >= 2 ^ 31 then fail("integral size overflow") end
    if option == "!" then
      if math.frexp(size) ~= 0.5 then fail("alignment %d is not a power of 2", size) end
      alignment, size = size, 0
    elseif option == "<" or option == ">" then
      is_big = option == ">"
    elseif option ~= "c" and size > INTEGER_BYTES_MAX then
      fail("integral size %d is larger than limit of %d", size, INTEGER_BYTES_MAX)
    end
    local padding, unit = 0, math.min(size, alignment)
    if unit > 1 and option ~= "c" then
      -- Redis masks bits here, which for a size such as 3 is not the distance to the next multiple.
      padding = bit.band(unit - bit.band(offset, unit - 1), unit - 1)
    end
    return option, size, padding, is_big
  end
end

local function check_control(option)
  if not find(" <>!", option, 1, true) then bad_argument(1, "invalid format option '" .. option .. "'") end
end

-- Converts a number to an unsigned 64-bit integer, as a C cast does on x86.
local function cast(number) return number >= 2 ^ 64 and 0 or number >= 2 ^ 63 and number or calls.integer(number) end

local function integer_bytes(number, size)
  return rep("\0", size - 8) .. binary.integer_bytes(cast(number), math.min(size, 8))
end

local function read_number(bytes, kind)
  if kind == "float" then return binary.read_float(bytes, 1, #bytes) end
  local size = kind == "signed" and (#bytes - 1) % 8 + 1 or 8
  local above, kept = sub(bytes, -8, -size - 1), sub(bytes, -size)
  -- For an integer over 8 bytes, such as `i13`, Redis keeps 5 bytes; any set bit in the next 3 means negative.
  if find(above, "%Z") then kept = string.char(string.byte(kept) % 128 + 128) .. sub(kept, 2) end
  return binary.read_integer(kept, 1, #kept, kind == "signed")
end

local struct = {}

function struct.pack(...)
  local values, position, pieces, offset = {...}, 1, {}, 0
  local next_option = options_of(calls.string((...), 1, select("#", ...)))
  while true do
    local option, size, padding, is_big = next_option(offset)
    if not option then return table.concat(pieces) end
    local kind, piece = KINDS[option], ""
    if not kind then
      check_control(option)
    elseif kind == "padding" then
      piece = "\0"
    elseif kind == "chars" or kind == "string" then
      position = position + 1
      piece = calls.string(values[position], position)
      if #piece < size then bad_argument(position + 1, "string too short") end
      piece = kind == "string" and piece .. "\0" or size > 0 and sub(piece, 1, size) or piece
    else
      position = position + 1
      piece = (kind == "float" and binary.float_bytes or integer_bytes)(calls.number(values[position], position), size)
      if not is_big then piece = reverse(piece) end
    end
    pieces[#pieces + 1], offset = rep("\0", padding) .. piece, offset + padding + #piece
  end
end

function struct.unpack(...)
  local given, format, text, start = select("#", ...), ...
  local next_option = options_of(calls.string(format, 1, given))
  text, start = calls.string(text, 2, given), start == nil and 1 or calls.integer(start, 3)
  if start == 0 then bad_argument(3, "offset must be 1 or greater") end
  local values, count, offset = {}, 0, start - 1
  local function need(size)
    if offset < 0 or size < 0 or offset + size > #text then bad_argument(2, "data string too short") end
  end
  while true do
    local option, size, padding, is_big = next_option(offset)
    if not option then break end
    offset = offset + padding
    need(size)
    if given + count + 2 > calls.STACK_MAX then fail("stack overflow (too many results)") end
    local kind, value = KINDS[option], nil
    if not kind then
      check_control(option)
    elseif kind == "string" then
      size = (find(text, "\0", offset + 1, true) or fail("unfinished string in data")) - offset
      value = sub(text, offset + 1, offset + size - 1)
    elseif kind == "chars" then
      if size == 0 then
        size = cast(tonumber(values[count]) or fail("format 'c0' needs a previous size"))
        count = count - 1
        need(size)
      end
      value = sub(text, offset + 1, offset + size)
    elseif kind ~= "padding" then
      local bytes = sub(text, offset + 1, offset + size)
      value = read_number(is_big and bytes or reverse(bytes), kind)
    end
    if value then count, values[count + 1] = count + 1, value end
    offset = offset + size
  end
  values[count + 1] = offset + 1
  return calls.results(values, count + 1)
end

function struct.size(...)
  local next_option, offset = options_of(calls.string((...), 1, select("#", ...))), 0
  while true do
    local option, size, padding = next_option(offset)
    if not option then return offset end
    if option == "s" or (option == "c" and size == 0) then
      bad_argument(1, "option '" .. (option == "s" and "s" or "c0") .. "' has no fixed size")
    end
    if not find(option, "%w") then check_control(option) end
    offset = offset + padding + size
  end
end

return struct
