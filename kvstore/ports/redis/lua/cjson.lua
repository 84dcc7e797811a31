-- The library `cjson`, with Redis' settings. They are fixed, because a change would affect later scripts.

local char, find, format, gsub, match, sub =
  string.char, string.find, string.format, string.gsub, string.match, string.sub
local floor, type = math.floor, type
local DEPTH_MAX = 1000
local null = newproxy()

-- Raises an error that names the line of the script.
local function fail(...)
  local level, own = 2, debug.getinfo(1, "S").source
  local frame = debug.getinfo(level, "S")
  while frame and (frame.source == own or frame.what == "tail") do
    level = level + 1
    frame = debug.getinfo(level, "S")
  end
  error(format(...), level)
end

local UNESCAPED = {['"'] = '"', ["\\"] = "\\", ["/"] = "/", b = "\b", f = "\f", n = "\n", r = "\r", t = "\t"}
local ESCAPED = {["\127"] = "\\u007f"}
for code = 0, 31 do ESCAPED[char(code)] = format("\\u%04x", code) end
for letter, character in pairs(UNESCAPED) do ESCAPED[character] = "\\" .. letter end

local function quoted(text) return '"' .. gsub(text, '[%z\1-\31"\\/\127]', ESCAPED) .. '"' end

local function digits(number)
  if number - number ~= 0 then fail("Cannot serialise number: must not be NaN or Inf") end
  return format("%.14g", number)
end

-- Returns a table's highest index if all its keys are positive integers, and otherwise 0.
local function array_length(value)
  local highest, count = 0, 0
  for key in next, value do
    if type(key) ~= "number" or key < 1 or key ~= floor(key) then return 0 end
    if key > highest then highest = key end
    count = count + 1
  end
  if highest > 10 and highest > 2 * count then fail("Cannot serialise table: excessively sparse array") end
  return highest
end

local function encode(value, depth)
  local kind = type(value)
  if kind == "string" then return quoted(value) end
  if kind == "number" then return digits(value) end
  if kind == "boolean" then return tostring(value) end
  if value == nil or value == null then return "null" end
  if kind ~= "table" then fail("Cannot serialise %s: type not supported", kind) end
  if depth > DEPTH_MAX then fail("Cannot serialise, excessive nesting (%d)", depth) end
  local members = {}
  for index = 1, array_length(value) do members[index] = encode(rawget(value, index), depth + 1) end
  if #members > 0 then return "[" .. table.concat(members, ",") .. "]" end
  for key, member in next, value do
    local name = type(key) == "number" and digits(key) or key
    if type(name) ~= "string" then fail("Cannot serialise %s: table key must be a number or string", type(key)) end
    members[#members + 1] = quoted(name) .. ":" .. encode(member, depth + 1)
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

local function token(text, at)
  at = find(text, "[^ \t\r\n]", at) or #text + 1
  local first = sub(text, at, at)
  if MARKS[first] then return MARKS[first], at, at + 1 end
  if first == '"' then return string_token(text, at) end
  if find(text, "^true", at) then return "T_BOOLEAN", at, at + 4, true end
  if find(text, "^false", at) then return "T_BOOLEAN", at, at + 5, false end
  if find(text, "^null", at) then return "T_NULL", at, at + 4, null end
  for index = 1, first == "." and 0 or #NUMBERS do
    local found = match(text, NUMBERS[index], at)
    local number = found and tonumber(found)
    if number then return "T_NUMBER", at, at + #found, number end
  end
  return find(first, "[+-]") and "invalid number" or "invalid token", at
end

local function expected(wanted, kind, start) fail("Expected %s but found %s at character %d", wanted, kind, start) end

-- Returns the value that begins with the given token, and where the next token begins.
local function decode(text, depth, kind, start, at, value)
  if value ~= nil then return value, at end
  local is_object = kind == "T_OBJ_BEGIN"
  if not is_object and kind ~= "T_ARR_BEGIN" then expected("value", kind, start) end
  if depth > DEPTH_MAX then fail("Found too many nested data structures (%d) at character %d", depth, start) end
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
    members[key], at = decode(text, depth + 1, kind, start, at, value)
    kind, start, at = token(text, at)
    if kind == closing then return members, at end
    if kind ~= "T_COMMA" then expected(is_object and "comma or object end" or "comma or array end", kind, start) end
    kind, start, at, value = token(text, at)
  end
end

local cjson = {null = null, _NAME = "cjson", _VERSION = "2.1.0"}

function cjson.encode(...)
  if select("#", ...) ~= 1 then fail("bad argument #1 to 'encode' (expected 1 argument)") end
  return (encode((...), 1))
end

function cjson.decode(...)
  if select("#", ...) ~= 1 then fail("bad argument #1 to 'decode' (expected 1 argument)") end
  local text = type((...)) == "number" and tostring((...)) or ...
  if type(text) ~= "string" then fail("bad argument #1 to 'decode' (string expected, got %s)", type(text)) end
  local value, at = decode(text, 1, token(text, 1))
  local kind, start = token(text, at)
  if kind ~= "T_END" then expected("the end", kind, start) end
  return value
end

for name in string.gmatch(
  "new decode_invalid_numbers decode_max_depth encode_invalid_numbers encode_keep_buffer encode_max_depth "
    .. "encode_number_precision encode_sparse_array",
  "%S+"
) do
  cjson[name] = function() fail("cjson.%s() is not available in this server's scripts", name) end
end

return cjson
