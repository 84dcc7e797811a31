-- Lets a library check its arguments and raise errors as if it were written in C, like those of Redis.

local format, getinfo, type = string.format, debug.getinfo, type
local calls = {}

-- A C function of Lua 5.1 holds at most this many values, which limits nesting and the number of results.
calls.STACK_MAX = 8000

-- Returns the stack level of the script code that called the library, relative to this function's caller.
local function caller_level()
  local level = 2
  repeat
    level = level + 1
    local frame = getinfo(level, "S")
  until not (frame and (frame.what == "tail" or string.find(frame.source, "^=%a+$")))
  return level - 1
end

-- Raises an error that names the line of the script.
function calls.fail(...) error(format(...), caller_level()) end

function calls.bad_argument(position, problem)
  local level = caller_level()
  local name = getinfo(level - 1, "n").name
  error(format("bad argument #%d to '%s' (%s)", position, name ~= "" and name or "?", problem), level)
end

-- `count` is the number of arguments. Without it, a missing one is reported as nil.
local function wrong_type(wanted, value, position, count)
  local found = count and position > count and "no value" or type(value)
  calls.bad_argument(position, wanted .. " expected, got " .. found)
end

function calls.string(value, position, count)
  if type(value) == "string" then return value end
  return type(value) == "number" and value .. "" or wrong_type("string", value, position, count)
end

function calls.number(value, position, count)
  return tonumber(value or nil) or wrong_type("number", value, position, count)
end

-- Cuts off the fraction. What does not fit into 64 bits becomes the lowest integer, as on x86.
function calls.integer(value, position, count)
  local number = calls.number(value, position, count)
  return number >= -2 ^ 63 and number < 2 ^ 63 and (math.modf(number)) or -2 ^ 63
end

-- Like `unpack`, whose own arguments would leave no room for the last results.
function calls.results(values, count)
  if count < 3 then return unpack(values, 1, count) end
  return values[1], values[2], values[3], unpack(values, 4, count)
end

return calls
