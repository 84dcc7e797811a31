-- The library `redis` that scripts use, and the functions that compile and run a script.

local host, protection, resp, random, libraries = ...
local globals, call_node = protection.globals, host.call
local select, type = select, type
local SCRIPT_NAME = "@user_script"
local LOG_BYTES_MAX, FRAMES_MAX = 1024, 10000
local SINGLE_CALLS, QUEUED_CALLS_MAX, QUEUED_BYTES_MAX = 500, 200, 2 ^ 18
local script_protocol, failed_line, call_count
local queued_lines, queued_bytes = {}, 0

local function fail(text) error({err = "ERR " .. text}) end

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = "7.0.15", REDIS_VERSION_NUM = 0x07000f,
}

-- Has the node run the queued calls. If one fails, the script ends as it would have at that call.
local function flush()
  local lines = queued_lines
  queued_lines, queued_bytes = {}, 0
  local failure = resp.decode(host.flush(), 1)
  if failure[1] then
    failed_line = lines[failure[1]]
    error(failure[2])
  end
end

-- Returns the arguments of a call as strings, and their size; or only an error reply.
local function words_of(...)
  local count, arguments, bytes = select("#", ...), {...}, 0
  if count == 0 then return {err = "ERR Please specify at least one argument for this redis lib call"} end
  for index = 1, count do
    local kind = type(arguments[index])
    if kind == "number" then
      arguments[index] = string.format("%.17g", arguments[index])
    elseif kind ~= "string" then
      return {err = "ERR Lua redis lib command arguments must be strings or integers"}
    end
    bytes = bytes + #arguments[index]
  end
  if bytes > host.call_bytes_max then host.call_too_large(bytes) end
  return arguments, bytes
end

function redis.pcall(...)
  if queued_lines[1] then flush() end
  local words, bytes = words_of(...)
  if not bytes then return words end
  call_count = call_count + 1
  return (resp.decode(call_node(script_protocol, unpack(words)), 1))
end

function redis.call(...)
  local reply = redis.pcall(...)
  if type(reply) == "table" and reply.err then error(reply) end
  return reply
end

local function queue_call(...)
  local words, bytes = words_of(...)
  if not bytes then error(words) end
  host.queue(unpack(words))
  queued_lines[#queued_lines + 1] = debug.getinfo(2, "l").currentline
  queued_bytes = queued_bytes + bytes + 16 * #words
  if #queued_lines >= QUEUED_CALLS_MAX or queued_bytes >= QUEUED_BYTES_MAX then flush() end
end

-- `sandbox.py` wraps `redis.call` in this where the result is ignored. In a long script such calls then share
-- round trips. The first calls go singly, because the node may have run them ahead.
function globals.__unread(call) return call == redis.call and call_count >= SINGLE_CALLS and queue_call or call end

local function is_one_string(...) return select("#", ...) == 1 and type((...)) == "string" end

function redis.status_reply(...)
  return is_one_string(...) and {ok = (...)} or {err = "ERR wrong number or type of arguments"}
end

function redis.error_reply(...)
  if not is_one_string(...) then return {err = "ERR wrong number or type of arguments"} end
  local text = string.match((...), "^%-?(%Z*)")
  local code, rest = string.match(text, "^([^ ]*) (.*)$")
  return {err = (code or "ERR") .. " " .. string.match(rest or text, "^[\r\n]*(.-)[\r\n]*$")}
end

local function as_text(value) return (type(value) == "string" or type(value) == "number") and value .. "" end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then fail("wrong number of arguments") end
  return host.sha1hex(as_text((...)) or "")
end

function redis.log(level, ...)
  if select("#", ...) == 0 then fail("redis.log() requires two arguments or more.") end
  level = tonumber(level) or fail("First argument must be a number (log level).")
  if not (level >= 0 and level < 4) then fail("Invalid debug level.") end
  local words = {}
  for index = 1, select("#", ...) do words[#words + 1] = as_text((select(index, ...))) or nil end
  if queued_lines[1] then flush() end
  host.log(math.floor(level), string.sub(table.concat(words, " "), 1, LOG_BYTES_MAX))
end

function redis.setresp(...)
  if select("#", ...) ~= 1 then fail("redis.setresp() requires one argument.") end
  local protocol = tonumber((...))
  if protocol ~= 2 and protocol ~= 3 then fail("RESP version must be 2 or 3.") end
  script_protocol = protocol
end

function redis.replicate_commands() return true end

function redis.set_repl(targets)
  if targets ~= redis.REPL_ALL then fail("redis.set_repl() takes only REPL_ALL: every write is replicated") end
end

function redis.acl_check_cmd() fail("redis.acl_check_cmd() is not available in this server's scripts") end

function redis.breakpoint() return false end

function redis.debug() end

math.random, math.randomseed = random.random, random.seed
globals.redis = protection.protect(redis)
for name, library in pairs(libraries) do globals[name] = protection.protect(library) end

-- Returns the compiled function, or nil and the syntax error.
local function compile(source)
  local compiled, problem = globals.loadstring(source, SCRIPT_NAME)
  return compiled, problem
end

local function note_line(problem)
  for level = 2, FRAMES_MAX do
    local frame = debug.getinfo(level, "Sl")
    if not frame then break end
    if frame.source == SCRIPT_NAME then
      failed_line = failed_line or frame.currentline
      break
    end
  end
  -- Wrap the text in a table, so that a script's own error is never mistaken for running out of memory.
  if type(problem) ~= "table" then return {"ERR " .. tostring(problem)} end
  return {as_text(rawget(problem, "err")) or "ERR unknown error"}
end

-- Runs a compiled script and returns its result, encoded in RESP.
local function run(compiled, sha, keys, arguments, protocol, seed)
  globals.KEYS, globals.ARGV, script_protocol, failed_line, call_count = keys, arguments, 2, nil, 0
  random.seed(seed)
  local is_ok, result = protection.unless_out_of_memory(xpcall(compiled, note_line))
  if queued_lines[1] then
    local is_flushed, problem = protection.unless_out_of_memory(xpcall(flush, note_line))
    if not is_flushed then is_ok, result = false, problem end
  end
  globals.KEYS, globals.ARGV = nil, nil
  protection.clean()
  if is_ok then return resp.encode(result, protocol, script_protocol) end
  if type(result) == "table" then result = result[1] end
  local place = failed_line and ", on " .. SCRIPT_NAME .. ":" .. failed_line or ""
  return resp.error_line(string.match(result, "^%Z*") .. " script: " .. sha .. place .. ".")
end

return compile, run
