-- Builds the globals that a script sees. No change that a script makes to them survives its run.
--
-- Lua 5.1 has no read-only tables. So a script gets empty proxies, whose metatables read from the real tables
-- and refuse writes. `table.insert` ignores metatables, so the proxies are emptied after each run.

local host = ...
local READ_ONLY = "Attempt to modify a readonly table"
local INDEX_MAX, RESULTS_MAX = 2 ^ 30, 8000
local proxies, is_proxy = {}, {}

local function refuse_write() error(READ_ONLY, 2) end

local function protect(real)
  local proxy = setmetatable({}, {__index = real, __newindex = refuse_write, __metatable = false})
  proxies[#proxies + 1], is_proxy[proxy] = proxy, true
  return proxy
end

local function refusing_proxies(write)
  return function(target, ...)
    if is_proxy[target] then error(READ_ONLY, 0) end
    return write(target, ...)
  end
end

-- A script must not survive its memory limit by catching the error. Lua adds no line number to that error.
local function unless_out_of_memory(is_ok, ...)
  if not is_ok and (...) == "not enough memory" then host.out_of_memory() end
  return is_ok, ...
end

-- As in Redis, `pcall` returns the text of an error reply instead of its table.
local function with_error_text(is_ok, ...)
  if not is_ok and type((...)) == "table" and type((...).err) == "string" then return false, (...).err end
  return is_ok, ...
end

local globals = {_VERSION = _VERSION}
for name in string.gmatch(
  "assert error gcinfo getmetatable ipairs next pairs rawequal rawget select tonumber tostring type", "%a+"
) do
  globals[name] = _G[name]
end
local environment = protect(globals)
globals._G = environment
globals.rawset = refusing_proxies(rawset)
globals.setmetatable = refusing_proxies(setmetatable)

function globals.pcall(...) return with_error_text(unless_out_of_memory(pcall(...))) end

function globals.xpcall(...) return unless_out_of_memory(xpcall(...)) end

function globals.collectgarbage(option, ...)
  if option ~= nil and option ~= "collect" and option ~= "count" and option ~= "step" then
    error("collectgarbage takes only 'collect', 'count' and 'step'", 2)
  end
  return collectgarbage(option, ...)
end

-- Lua's own `unpack` writes beyond its stack if the length of the range overflows (CVE-2025-46817).
function globals.unpack(list, first, last)
  if type(list) ~= "table" then error("bad argument #1 to 'unpack' (table expected, got " .. type(list) .. ")", 2) end
  first, last = tonumber(first or 1), tonumber(last or #list)
  if not (first and last) then error("bad argument to 'unpack' (number expected)", 2) end
  if not (math.abs(first) < INDEX_MAX and math.abs(last) < INDEX_MAX and last - first < RESULTS_MAX) then
    error("too many results to unpack", 2)
  end
  return unpack(list, first, last)
end

-- Lua does not verify bytecode, which could therefore read and write any memory.
function globals.loadstring(source, name)
  if string.byte(source) == 27 then return nil, "bytecode cannot be loaded" end
  local compiled, problem = unless_out_of_memory(loadstring(source, name))
  if not compiled then return nil, problem end
  return setfenv(compiled, environment)
end

function globals.load(read, name)
  local pieces = {}
  for piece in read do
    if piece == "" then break end
    pieces[#pieces + 1] = piece
  end
  return globals.loadstring(table.concat(pieces), name or "=(load)")
end

local NOT_BUILT = {getfenv = true, setfenv = true}
setmetatable(globals, {
  __index = function(_, name)
    if NOT_BUILT[name] then error("'" .. name .. "' is not available in this server's scripts", 2) end
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
})

local resume = coroutine.resume
function coroutine.resume(...) return unless_out_of_memory(resume(...)) end

local function results_or_error(is_ok, ...)
  if not is_ok then error((...), 3) end
  return ...
end

-- Lua's own `wrap` would prefix the out-of-memory error with a line number, and we would not recognize it.
function coroutine.wrap(body)
  local thread = coroutine.create(body)
  return function(...) return select(1, results_or_error(coroutine.resume(thread, ...))) end
end

-- `sandbox.py` wraps tail calls such as `return redis.call(...)` in this, so that errors keep their line.
function globals.__results(...) return ... end

string.dump = nil
for _, name in ipairs({"coroutine", "math", "string", "table"}) do globals[name] = protect(_G[name]) end
getmetatable("").__metatable = protect({__index = globals.string})

local function clean()
  for index = 1, #proxies do
    local proxy = proxies[index]
    for key in next, proxy do rawset(proxy, key, nil) end
  end
end

return {globals = globals, protect = protect, clean = clean, unless_out_of_memory = unless_out_of_memory}
