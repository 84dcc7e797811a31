-- Converts between numbers and their big-endian bytes: integers of up to 8 bytes, and IEEE 754 floats.

local byte, char, sub = string.byte, string.char, string.sub
local floor, ldexp, INFINITY = math.floor, math.ldexp, math.huge
local WORD = 2 ^ 32
local NAN = math.abs(0 / 0)
local FRACTION_BITS, BIAS = {[4] = 23, [8] = 52}, {[4] = 127, [8] = 1023}

-- Returns the lowest bytes of a whole number, in two's complement.
local function integer_bytes(number, size)
  if size > 4 then return integer_bytes(floor(number / WORD), size - 4) .. integer_bytes(number, 4) end
  local low, high = number % 2 ^ 16, floor(number % WORD / 2 ^ 16)
  local bytes = char((high - high % 256) / 256, high % 256, (low - low % 256) / 256, low % 256)
  return size == 4 and bytes or sub(bytes, 5 - size)
end

local function read_integer(text, at, size, is_signed)
  -- In two halves, so that the result is rounded only once.
  if size > 4 then return read_integer(text, at, size - 4, is_signed) * WORD + read_integer(text, at + size - 4, 4) end
  local number = 0
  for index = at, at + size - 1 do number = number * 256 + byte(text, index) end
  return is_signed and number >= 256 ^ size / 2 and number - 256 ^ size or number
end

-- Returns the biased exponent and the fraction of a number that is not negative.
local function float_fields(number, bits, bias)
  local special = 2 * bias + 1
  if number ~= number then return special, 2 ^ (bits - 1) end
  if number == INFINITY then return special, 0 end
  if number == 0 then return 0, 0 end
  local exponent = math.max(select(2, math.frexp(number)) - 1 + bias, 1)
  local digits = ldexp(number, bits + bias - exponent)
  if bits < 52 then digits = digits + 2 ^ 52 - 2 ^ 52 end  -- Rounds to the nearest, and a half to the even one.
  exponent = exponent - 1 + floor(digits / 2 ^ bits)
  if exponent >= special then return special, 0 end
  return exponent, digits % 2 ^ bits
end

local function float_bytes(number, size)
  local is_negative = number < 0 or 1 / number < 0 or (number ~= number and tostring(number) == "-nan")
  local exponent, fraction = float_fields(math.abs(number), FRACTION_BITS[size], BIAS[size])
  local sign = is_negative and WORD / 2 or 0
  if size == 4 then return integer_bytes(sign + exponent * 2 ^ 23 + fraction, 4) end
  return integer_bytes(sign + exponent * 2 ^ 20 + floor(fraction / WORD), 4) .. integer_bytes(fraction, 4)
end

local function read_float(text, at, size)
  local bits, bias, word = FRACTION_BITS[size], BIAS[size], read_integer(text, at, 4)
  local unit = 2 ^ (bits % 32)
  local exponent, fraction = floor(word % (WORD / 2) / unit), word % unit
  if size == 8 then fraction = fraction * WORD + read_integer(text, at + 4, 4) end
  local number
  if exponent == 2 * bias + 1 then
    number = fraction == 0 and INFINITY or NAN
  elseif exponent == 0 then
    number = ldexp(fraction, 1 - bias - bits)
  else
    number = ldexp(fraction + 2 ^ bits, exponent - bias - bits)
  end
  return word >= WORD / 2 and -number or number
end

return {integer_bytes = integer_bytes, read_integer = read_integer, float_bytes = float_bytes, read_float = read_float}
