-- The library `cjson`. Its settings last until the end of the script that changes them.

local calls, protection = ...
local char, find, format, gsub, match, sub =
  string.char, string.find, string.format, string.gsub, string.match, string.sub
local floor, type = math.floor, type
local fail, STACK_MAX = calls.fail, calls.STACK_MAX
local null = newproxy()
local DEFAULTS = {
  encode_max_depth = 1000, decode_max_depth = 1000, encode_number_precision = 14, encode_keep_buffer = true,
  encode_invalid_numbers = false, decode_invalid_numbers = true,
  sparse_convert = false, sparse_ratio = 2, sparse_safe = 10,
}
local NUMBER_FORMATS = {}
for precision = 1, 14 do NUMBER_FORMATS[precision] = "%." .. precision .. "g" end

local settings  -- The settings of the cjson instance whose `encode` or `decode` is running.

local UNESCAPED = {['"'] = '"', ["\\"] = "\\", ["/"] = "/", b = "\b", f = "\f", n = "\n", r = "\r", t = "\t"}
local ESCAPED = {["\127"] = "\\u007f"}
for code = 0, 31 do ESCAPED[char(code)] = format("\\u%04x", code) end
for letter, character in pairs(UNESCAPED) do ESCAPED[character] = "\\" .. letter end

local function quoted(text) return '"' .. gsub(text, '[%z\1-\31"\\/\127]', ESCAPED) .. '"' end

local function digits(number)
  if number - number == 0 then return format(NUMBER_FORMATS[settings.encode_number_precision], number) end
  if not settings.encode_invalid_numbers then fail("Cannot serialise number: must not be NaN or Inf") end
  return settings.encode_invalid_numbers == "null" and "null" or number ~= number and "nan" or tostring(number)
end

-- Returns a table's highest index if all its keys are positive integers, and otherwise 0.
local function array_length(value)
  local highest, count = 0, 0
  for key in next, value do
    if type(key) ~= "number" or key < 1 or key ~= floor(key) then return 0 end
    if key > highest then highest = key end
    count = count + 1
  end
  local ratio = settings.sparse_ratio
  if ratio == 0 or highest <= ratio * count or highest <= settings.sparse_safe then return highest end
  return settings.sparse_convert and 0 or fail("Cannot serialise table: excessively sparse array")
end

-- `held` counts the Lua stack slots that Redis' C code would use by now, so that we overflow where it does.
local function encode(value, depth, held)
  local kind = type(value)
  if kind == "string" then return quoted(value) end
  if kind == "number" then return digits(value) end
  if kind == "boolean" then return tostring(value) end
  if value == nil or value == null then return "null" end
  if kind ~= "table" then fail("Cannot serialise %s: type not supported", kind) end
  if depth > settings.encode_max_depth or held + 3 > STACK_MAX then
    fail("Cannot serialise, excessive nesting (%d)", depth)
  end
  local members = {}
  for index = 1, array_length(value) do members[index] = encode(rawget(value, index), depth + 1, held + 1) end
  if #members > 0 then return "[" .. table.concat(members, ",") .. "]" end
  for key, member in next, value do
    local name = type(key) == "number" and digits(key) or key
    if type(name) ~= "string" then fail("Cannot serialise %s: table key must be a number or string", type(key)) end
    members[#members + 1] = quoted(name) .. ":" .. encode(member, depth + 1, held + 2)
  end
  return "{" .. table.concat(members, ",") .. "}"
end

local function utf8(code)
  local text, room = "", 0x80
  while code >= room do
    text, code, room = char(0x80 + code % 64) .. text, floor(code / 64), room == 0x80 and 0x20 or room / 2
  end
  return char(room == 0x80 and code or 0x100 - 2 * room + code) .. text
end

-- Reads \uXXXX, or a surrogate pair. Returns nothing if it is invalid.
local function unicode_escape(text, at)
  local code = tonumber(match(text, "^\\u(%x%x%x%x)", at) or "", 16)
  if not code then return end
  if code < 0xD800 or code > 0xDFFF then return utf8(code), at + 6 end
  local second = tonumber(match(text, "^\\u([dD][c-fC-F]%x%x)", at + 6) or "", 16)
  if code < 0xDC00 and second then return utf8(0x10000 + code % 0x400 * 0x400 + second % 0x400), at + 12 end
end

-- Each tokenizer returns the token's kind, its start, the start of the next token, and its value.
local function string_token(text, start)
  local pieces, at = {}, start + 1
  while true do
    local stop = find(text, '[%z"\\]', at) or #text + 1
    local found = sub(text, stop, stop)
    pieces[#pieces + 1] = sub(text, at, stop - 1)
    if found == '"' then return "T_STRING", start, stop + 1, table.concat(pieces) end
    if found ~= "\\" then return "unexpected end of string", stop end
    local letter = sub(text, stop + 1, stop + 1)
    local piece = UNESCAPED[letter]
    at = stop + 2
    if letter == "u" then piece, at = unicode_escape(text, stop) end
    if not piece then return letter == "u" and "invalid unicode escape code" or "invalid escape code", stop end
    pieces[#pieces + 1] = piece
  end
end

local MARKS = {
  ["{"] = "T_OBJ_BEGIN", ["}"] = "T_OBJ_END", ["["] = "T_ARR_BEGIN", ["]"] = "T_ARR_END",
  [","] = "T_COMMA", [":"] = "T_COLON", [""] = "T_END", ["\0"] = "T_END",
}
-- cjson accepts every number that C's strtod accepts.
local NUMBERS = {
  "^[+-]?0[xX]%x+", "^[+-]?%d*%.?%d*[eE][+-]?%d+", "^[+-]?%d*%.?%d*", "^[+-]?[iI][nN][fF]inity",
  "^[+-]?[iI][nN][fF]", "^[+-]?[nN][aA][nN]",
}

-- Returns an error text if the token is a number for C's strtod but not in JSON, such as 0x1 or inf.
local function beyond_json(text, at)
  if not find(text, "^[%d-]", at) then return "invalid token" end
  if find(text, "^-?0[%dxX]", at) or find(text, "^-[iInN]", at) then return "invalid number" end
end

local function token(text, at)
  at = find(text, "[^ \t\r\n]", at) or #text + 1
  local first = sub(text, at, at)
  if MARKS[first] then return MARKS[first], at, at + 1 end
  if first == '"' then return string_token(text, at) end
  if find(text, "^true", at) then return "T_BOOLEAN", at, at + 4, true end
  if find(text, "^false", at) then return "T_BOOLEAN", at, at + 5, false end
  if find(text, "^null", at) then return "T_NULL", at, at + 4, null end
  local problem = not settings.decode_invalid_numbers and beyond_json(text, at)
  if problem then return problem, at end
  for index = 1, first == "." and 0 or #NUMBERS do
    local found = match(text, NUMBERS[index], at)
    local number = found and tonumber(found)
    if number then return "T_NUMBER", at, at + #found, number end
  end
  return find(first, "[+-]") and "invalid number" or "invalid token", at
end

local function expected(wanted, kind, start) fail("Expected %s but found %s at character %d", wanted, kind, start) end

-- Returns the value that begins with the given token, and where the next token begins.
local function decode(text, depth, held, kind, start, at, value)
  if value ~= nil then return value, at end
  local is_object = kind == "T_OBJ_BEGIN"
  if not is_object and kind ~= "T_ARR_BEGIN" then expected("value", kind, start) end
  held = held + (is_object and 2 or 1)
  if depth > settings.decode_max_depth or held >= STACK_MAX then
    fail("Found too many nested data structures (%d) at character %d", depth, start)
  end
  local members, key, closing = {}, 0, is_object and "T_OBJ_END" or "T_ARR_END"
  kind, start, at, value = token(text, at)
  if kind == closing then return members, at end
  while true do
    if is_object then
      if kind ~= "T_STRING" then expected("object key string", kind, start) end
      key = value
      kind, start, at = token(text, at)
      if kind ~= "T_COLON" then expected("colon", kind, start) end
      kind, start, at, value = token(text, at)
    else
      key = key + 1
    end
    members[key], at = decode(text, depth + 1, held, kind, start, at, value)
    kind, start, at = token(text, at)
    if kind == closing then return members, at end
    if kind ~= "T_COMMA" then expected(is_object and "comma or object end" or "comma or array end", kind, start) end
    kind, start, at, value = token(text, at)
  end
end

-- Each function below returns a validator, which checks an argument and returns the setting's new value.
local function integer(lowest, highest)
  return function(value, position)
    value = calls.integer(value, position)
    if value >= lowest and value <= highest then return value end
    calls.bad_argument(1, format("expected integer between %d and %d", lowest, highest))
  end
end

local function switch(third)
  return function(value, position)
    if type(value) == "boolean" then return value end
    value = calls.string(value, position)
    if value == "on" or value == "off" then return value == "on" end
    return value == third and value or calls.bad_argument(position, "invalid option '" .. value .. "'")
  end
end

local INT_MAX = 2 ^ 31 - 1
local CHECKS = {
  encode_max_depth = integer(1, INT_MAX), decode_max_depth = integer(1, INT_MAX),
  encode_number_precision = integer(1, #NUMBER_FORMATS), encode_keep_buffer = switch(),
  encode_invalid_numbers = switch("null"), decode_invalid_numbers = switch(),
  sparse_convert = switch(), sparse_ratio = integer(0, INT_MAX), sparse_safe = integer(0, INT_MAX),
}

-- Returns a function that sets the named settings to those of its arguments that are not nil, and returns them all.
local function setter(own, names)
  return function(...)
    if select("#", ...) > #names then calls.bad_argument(#names + 1, "found too many arguments") end
    local values = {...}
    for position, name in ipairs(names) do
      if values[position] ~= nil then rawset(own, name, CHECKS[name](values[position], position)) end
      values[position] = own[name]
    end
    return unpack(values, 1, #names)
  end
end

local function instance(own)
  local cjson = {null = null, _NAME = "cjson", _VERSION = "2.1.0"}

  function cjson.encode(...)
    if select("#", ...) ~= 1 then calls.bad_argument(1, "expected 1 argument") end
    settings = own
    return (encode((...), 1, 1))
  end

  function cjson.decode(...)
    if select("#", ...) ~= 1 then calls.bad_argument(1, "expected 1 argument") end
    settings = own
    local text = calls.string((...), 1)
    if #text >= 2 and find(sub(text, 1, 2), "%z") then fail("JSON parser does not support UTF-16 or UTF-32") end
    local value, at = decode(text, 1, 1, token(text, 1))
    local kind, start = token(text, at)
    if kind ~= "T_END" then expected("the end", kind, start) end
    return value
  end

  function cjson.new() return instance(setmetatable({}, {__index = DEFAULTS})) end

  cjson.encode_sparse_array = setter(own, {"sparse_convert", "sparse_ratio", "sparse_safe"})
  for name in next, DEFAULTS do
    if not find(name, "^sparse") then cjson[name] = setter(own, {name}) end
  end
  return cjson
end

-- A script's changes to the settings go into a proxy table, which is emptied after each script.
return instance(protection.protect(DEFAULTS))
