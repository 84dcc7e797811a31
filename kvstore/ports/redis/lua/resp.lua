-- Converts between RESP replies and Lua values, by the same rules as Redis.

local find, format, gsub, match, sub = string.find, string.format, string.gsub, string.match, string.sub
local rawget, tonumber, type = rawget, tonumber, type
local DEPTH_MAX = 1000
local LONG_BYTES, JOINED_BYTES_MAX = 256, 2 ^ 20

-- Returns the value of the encoded reply that begins at `at`, and where the next one begins.
local function decode(text, at)
  local stop = find(text, "\r\n", at, true)
  local kind, line = sub(text, at, at), sub(text, at + 1, stop - 1)
  at = stop + 2
  if kind == "+" then return {ok = line}, at end
  if kind == "-" then return {err = line}, at end
  if kind == "_" then return nil, at end
  local number = tonumber(line)
  if kind == ":" then return number, at end
  if kind == "," then return {double = number}, at end
  if number < 0 then return false, at end
  if kind == "$" then return sub(text, at, at + number - 1), at + number + 2 end
  if kind == "=" then
    local verbatim = {format = sub(text, at, at + 2), string = sub(text, at + 4, at + number - 1)}
    return {verbatim_string = verbatim}, at + number + 2
  end
  local items, item = {}, nil
  for index = 1, number do
    item, at = decode(text, at)
    if kind == "*" then
      items[index] = item
    elseif kind == "~" then
      items[item] = true
    else
      items[item], at = decode(text, at)
    end
  end
  return kind == "*" and items or {[kind == "~" and "set" or "map"] = items}, at
end

local function one_line(text) return (gsub(match(text, "^%Z*"), "[\r\n]", " ")) end

local function error_line(text) return "-" .. one_line((gsub(text, "[\r\n]+$", ""))) .. "\r\n" end

local function field(value, name, wanted)
  local found = rawget(value, name)
  return type(found) == wanted and found
end

local function bulk(text) return "$" .. #text .. "\r\n" .. text .. "\r\n" end

-- Encodes a value without members. Returns nil for a map, set or array.
local function single(value, is_resp3, script_protocol)
  local kind = type(value)
  if kind == "string" then return bulk(value) end
  if kind == "number" then
    return value > -2 ^ 63 and value < 2 ^ 63 and format(":%d\r\n", value) or ":-9223372036854775808\r\n"
  end
  if kind == "boolean" and script_protocol == 3 then
    if is_resp3 then return value and "#t\r\n" or "#f\r\n" end
    return value and ":1\r\n" or ":0\r\n"
  end
  if kind ~= "table" then return value == true and ":1\r\n" or is_resp3 and "_\r\n" or "$-1\r\n" end
  if field(value, "err", "string") then return error_line(value.err) end
  if field(value, "ok", "string") then return "+" .. one_line(value.ok) .. "\r\n" end
  if field(value, "double", "number") then
    local digits = format("%.17g", value.double)
    return is_resp3 and "," .. digits .. "\r\n" or bulk(digits)
  end
  if field(value, "big_number", "string") then
    local digits = gsub(value.big_number, "[\r\n]", " ")
    return is_resp3 and "(" .. digits .. "\r\n" or bulk(digits)
  end
  local verbatim = field(value, "verbatim_string", "table")
  if verbatim and field(verbatim, "format", "string") and field(verbatim, "string", "string") then
    if not is_resp3 then return bulk(verbatim.string) end
    return "=" .. sub(bulk(format("%-3.3s:", verbatim.format) .. verbatim.string), 2)
  end
end

-- Encodes a script's result in the client's `protocol`. `script_protocol` is what `redis.setresp` chose.
-- A large result is returned as a list of pieces, because joining them here takes several times its memory.
local function encode(result, protocol, script_protocol)
  local is_resp3 = protocol == 3
  if type(result) ~= "table" then return single(result, is_resp3, script_protocol) end
  local pieces, long_bytes, add = {}, 0, nil

  -- Encodes the members of a map, set or array, and returns the RESP header line that precedes them.
  local function add_members(value, depth)
    local map, count = field(value, "map", "table"), 0
    local keyed = map or field(value, "set", "table")
    if not keyed then
      while rawget(value, count + 1) ~= nil do
        count = count + 1
        add(value[count], depth)
      end
      return "*" .. count .. "\r\n"
    end
    for key, member in next, keyed do
      count = count + 1
      add(key, depth)
      if map then add(member, depth) end
    end
    if is_resp3 then return (map and "%" or "~") .. count .. "\r\n" end
    return "*" .. (map and 2 * count or count) .. "\r\n"
  end

  function add(value, depth)
    local place = #pieces + 1
    if type(value) == "string" and #value >= LONG_BYTES then
      pieces[place] = "$" .. #value .. "\r\n"
      pieces[place + 1] = value
      pieces[place + 2] = "\r\n"
      long_bytes = long_bytes + #value
      return
    end
    pieces[place] = single(value, is_resp3, script_protocol)
      or (depth > DEPTH_MAX and "-ERR reached lua stack limit\r\n")
    if not pieces[place] then pieces[place] = add_members(value, depth + 1) end
  end

  add(result, 1)
  return long_bytes > JOINED_BYTES_MAX and pieces or table.concat(pieces)
end

return {decode = decode, encode = encode, error_line = error_line}
