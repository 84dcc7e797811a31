-- `math.random` as in Redis: the generator of POSIX' lrand48. The state has 48 bits, and is kept in two halves
-- so that products stay exact.

local floor = math.floor
local HALF, LARGEST = 2 ^ 24, 2 ^ 31 - 1
local FACTOR_HIGH, FACTOR_LOW, INCREMENT = 0x5DE, 0xECE66D, 0xB
local high, low

local function whole(value, position, name)
  local number = tonumber(value)
  if not number then
    error(string.format("bad argument #%d to '%s' (number expected, got %s)", position, name, type(value)), 3)
  end
  return (math.modf(number))
end

local function seed(value)
  local state = whole(value, 1, "randomseed") % 2 ^ 32 * 2 ^ 16 + 0x330E
  high, low = floor(state / HALF), state % HALF
end

local function random(...)
  local product = low * FACTOR_LOW + INCREMENT
  high, low = (high * FACTOR_LOW + low * FACTOR_HIGH + floor(product / HALF)) % HALF, product % HALF
  local fraction = floor((high * HALF + low) / 2 ^ 17) % LARGEST / LARGEST
  local count = select("#", ...)
  if count == 0 then return fraction end
  if count > 2 then error("wrong number of arguments", 2) end
  local first = count == 2 and whole((...), 1, "random") or 1
  local last = whole(select(count, ...), count, "random")
  if first > last then error("bad argument #" .. count .. " to 'random' (interval is empty)", 2) end
  return floor(fraction * (last - first + 1)) + first
end

return {random = random, seed = seed}
