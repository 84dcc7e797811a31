-- The library `bit`: operations on 32 bits, with signed results.

local floor = math.floor
local WORD = 2 ^ 32
local ROUNDER = 2 ^ 52 + 2 ^ 51  -- Adding it rounds to the nearest whole number, and a half to the even one.
local bit = {}

local function signed(word) return word >= WORD / 2 and word - WORD or word end

-- Defines a function with at least `count_min` arguments. `operate` gets them as unsigned 32-bit numbers.
local function declare(name, count_min, operate)
  bit[name] = function(...)
    local words, count = {...}, select("#", ...)
    for index = 1, math.max(count, count_min) do
      local number = tonumber(words[index] or nil)
      if not number then
        local found = index > count and "no value" or type(words[index])
        error(string.format("bad argument #%d to '%s' (number expected, got %s)", index, name, found), 2)
      end
      words[index] = (number + ROUNDER - ROUNDER) % WORD
    end
    local result = operate(unpack(words))
    return type(result) == "number" and signed(result) or result
  end
end

local function common_bits(left, right)
  local result, place = 0, 1
  while left > 0 and right > 0 do
    local left_bit, right_bit = left % 2, right % 2
    result = result + left_bit * right_bit * place
    left, right, place = (left - left_bit) / 2, (right - right_bit) / 2, place * 2
  end
  return result
end

local function declare_folded(name, combine)
  declare(name, 1, function(result, ...)
    for _, word in ipairs({...}) do result = combine(result, word) end
    return result
  end)
end

local function rotated_left(word, count)
  local shifted = word * 2 ^ (count % 32)
  return shifted % WORD + floor(shifted / WORD)
end

declare_folded("band", common_bits)
declare_folded("bor", function(left, right) return left + right - common_bits(left, right) end)
declare_folded("bxor", function(left, right) return left + right - 2 * common_bits(left, right) end)
declare("tobit", 1, function(word) return word end)
declare("bnot", 1, function(word) return WORD - 1 - word end)
declare("lshift", 2, function(word, count) return word * 2 ^ (count % 32) % WORD end)
declare("rshift", 2, function(word, count) return floor(word / 2 ^ (count % 32)) end)
declare("arshift", 2, function(word, count) return floor(signed(word) / 2 ^ (count % 32)) end)
declare("rol", 2, rotated_left)
declare("ror", 2, function(word, count) return rotated_left(word, -count) end)
declare("bswap", 1, function(word)
  return common_bits(rotated_left(word, 8), 0x00FF00FF) + common_bits(rotated_left(word, 24), 0xFF00FF00)
end)
declare("tohex", 1, function(word, digits)
  digits = signed(digits or 8)
  return string.sub(string.format(digits < 0 and "%08X" or "%08x", word), 9 - math.min(math.abs(digits), 8))
end)

return bit
