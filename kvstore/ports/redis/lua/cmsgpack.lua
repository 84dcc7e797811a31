-- The library `cmsgpack`: MessagePack as Redis has it, without the types bin and ext.

local calls, binary = ...
local byte, char, sub = string.byte, string.char, string.sub
local integer_bytes, read_integer, read_float = binary.integer_bytes, binary.read_integer, binary.read_float
local fail, STACK_MAX = calls.fail, calls.STACK_MAX
local next, select, type = next, select, type
local DEPTH_MAX = 16  -- A table nested more deeply is packed as nil.

local function packed_number(number)
  if number % 1 ~= 0 or number < -2 ^ 63 or number >= 2 ^ 63 then
    local single = binary.float_bytes(number, 4)
    return read_float(single, 1, 4) == number and "\202" .. single or "\203" .. binary.float_bytes(number, 8)
  end
  if number >= -32 and number < 128 then return char(number % 256) end
  local code, size = number < 0 and 0xD0 or 0xCC, 1
  while number >= 256 ^ size or number < -256 ^ size / 2 do code, size = code + 1, size * 2 end
  return char(code) .. integer_bytes(number, size)
end

-- Encodes a type and a length. `code` is the type byte for a 16-bit length, and `code + 1` for a 32-bit one.
local function long_header(code, length)
  return length < 2 ^ 16 and char(code) .. integer_bytes(length, 2) or char(code + 1) .. integer_bytes(length, 4)
end

local function string_header(length)
  return length < 32 and char(0xA0 + length) or length < 256 and char(0xD9, length) or long_header(0xDA, length)
end

-- Returns the number of a table's keys, and whether they are those from 1 to that number.
local function measure(value)
  local count, highest = 0, 0
  for key in next, value do
    count = count + 1
    if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then key = math.huge end
    if key > highest then highest = key end
  end
  return count, highest == count
end

local function pack(pieces, value, depth)
  local kind, place = type(value), #pieces + 1
  if kind == "string" then
    pieces[place], pieces[place + 1] = string_header(#value), value
  elseif kind == "number" then
    pieces[place] = packed_number(value)
  elseif kind == "boolean" then
    pieces[place] = value and "\195" or "\194"
  elseif kind ~= "table" or depth > DEPTH_MAX then
    pieces[place] = "\192"
  else
    local count, is_array = measure(value)
    if is_array then
      pieces[place] = count < 16 and char(0x90 + count) or long_header(0xDC, count)
      for index = 1, count do pack(pieces, value[index], depth + 1) end
    else
      pieces[place] = count < 16 and char(0x80 + count) or long_header(0xDE, count)
      for key, member in next, value do
        pack(pieces, key, depth + 1)
        pack(pieces, member, depth + 1)
      end
    end
  end
end

-- For each first byte: the kind of value, and the size of the number that follows, or 0 and the number itself.
local KINDS, SIZES, NUMBERS = {}, {}, {[0xC2] = false, [0xC3] = true}
local function declare_short(kind, first, last, number)
  for code = first, last do KINDS[code], SIZES[code], NUMBERS[code] = kind, 0, number + code - first end
end
local function declare_long(kind, first, ...)
  for index, size in ipairs({...}) do KINDS[first + index - 1], SIZES[first + index - 1] = kind, size end
end
declare_short("plain", 0x00, 0x7F, 0)
declare_short("map", 0x80, 0x8F, 0)
declare_short("array", 0x90, 0x9F, 0)
declare_short("string", 0xA0, 0xBF, 0)
declare_short("plain", 0xE0, 0xFF, -32)
declare_long("plain", 0xC0, 0)
declare_long("plain", 0xC2, 0, 0)
declare_long("float", 0xCA, 4, 8)
declare_long("plain", 0xCC, 1, 2, 4, 8, 1, 2, 4, 8)
declare_long("string", 0xD9, 1, 2, 4)
declare_long("array", 0xDC, 2, 4)
declare_long("map", 0xDE, 2, 4)

local function missing_bytes() fail("Missing bytes in input.") end

-- Returns the value at `at`, and where the next begins. `held` counts the stack slots that Redis would use.
local function read(text, at, held)
  local code = byte(text, at) or missing_bytes()
  if held >= STACK_MAX then
    fail("stack overflow (too many return values at once; use unpack_one or unpack_limit instead.)")
  end
  local kind, size, number = KINDS[code] or fail("Bad data format in input."), SIZES[code], NUMBERS[code]
  if size > 0 then
    if at + size > #text then missing_bytes() end
    if kind == "float" then return read_float(text, at + 1, size), at + 1 + size end
    -- Redis also reads the unsigned integers of 64 bits as signed.
    number = read_integer(text, at + 1, size, code >= 0xCF and code <= 0xD3)
  end
  at = at + 1 + size
  if kind == "plain" then return number, at end
  if kind == "string" then
    if at + number - 1 > #text then missing_bytes() end
    return sub(text, at, at + number - 1), at + number
  end
  local members, key = {}, nil
  if kind == "array" then
    if held + 1 >= STACK_MAX then fail("stack overflow (in function mp_decode_to_lua_array)") end
    for index = 1, number do members[index], at = read(text, at, held + 2) end
    return members, at
  end
  for _ = 1, number do
    local member
    key, at = read(text, at, held + 1)
    member, at = read(text, at, held + 2)
    if key == nil or key ~= key then error(key and "table index is NaN" or "table index is nil", 0) end
    members[key] = member
  end
  return members, at
end

-- Returns the offset of the unread input (-1 if none), then up to `limit` decoded values. If `limit` and
-- `offset` are both 0, returns all values and no offset.
local function read_values(text, limit, offset, held)
  if offset < 0 or limit < 0 then
    fail("Invalid request to unpack with offset of %d and limit of %d.", offset, #text)  -- Redis prints the length.
  end
  if offset > #text then fail("Start offset %d greater than input length %d.", offset, #text) end
  local is_whole = limit == 0 and offset == 0
  local values, first, count, at = {}, is_whole and 1 or 2, 0, offset + 1
  while at <= #text and (is_whole or count < limit) do
    values[first + count], at = read(text, at, held + count)
    count = count + 1
  end
  if not is_whole then values[1] = at > #text and -1 or at - 1 end
  return values, first - 1 + count
end

local function optional_offset(value, position) return value == nil and 0 or calls.integer(value, position) end

local cmsgpack = {_NAME = "cmsgpack", _VERSION = "lua-cmsgpack 0.4.0"}

function cmsgpack.pack(...)
  local values, count, pieces = {...}, select("#", ...), {}
  if count == 0 then calls.bad_argument(0, "MessagePack pack needs input.") end
  if 2 * count > STACK_MAX then calls.bad_argument(0, "Too many arguments for MessagePack pack.") end
  for index = 1, count do pack(pieces, values[index], 1) end
  return table.concat(pieces)
end

function cmsgpack.unpack(...)
  local count = select("#", ...)
  return calls.results(read_values(calls.string((...), 1, count), 0, 0, count))
end

function cmsgpack.unpack_one(...)
  local text, offset = ...
  offset = optional_offset(offset, 2)
  return calls.results(read_values(calls.string(text, 1, select("#", ...)), 1, offset, 1))
end

function cmsgpack.unpack_limit(...)
  local text, limit, offset = ...
  limit, offset = calls.integer(limit, 2, select("#", ...)), optional_offset(offset, 3)
  return calls.results(read_values(calls.string(text, 1), limit, offset, 1))
end

return cmsgpack
