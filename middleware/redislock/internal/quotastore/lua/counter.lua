-- Functions for the counter of one limit. Include reservation.lua first.

-- decayed returns how much of a window's total still counts, elapsed ms after its end.
-- The factor 1.0 prevents an overflow in Lua 5.4, which multiplies integers as integers.
local function decayed(spent, elapsed, length)
  return math.ceil(1.0 * spent * (length - elapsed) / length - 0.5)
end

-- read_counter returns the four values of a limit's field as of now, the end of the window, and
-- its length or nil. period is a window argument of reserve.lua.
local function read_counter(name, stored, period)
  -- Starts of the previous, the current and the next two windows. 0 means unknown.
  local before, start, next, after
  local length = tonumber(period)
  if length then
    start = now - now % length
    before, next, after = start - length, start + length, start + 2 * length
  else
    local first, second, third, fourth = string.match(period, '(%S+) (%S+) (%S+) (%S+)')
    first, second, third, fourth = tonumber(first), tonumber(second), tonumber(third), tonumber(fourth)
    if now < second then
      before, start, next, after = 0, first, second, third
    elseif now < third then
      before, start, next, after = first, second, third, fourth
    else
      before, start, next, after = second, third, fourth, 0
    end
  end

  -- Move the stored totals to the current window. If the clock was set back, store the
  -- result immediately, so that the totals decay from now on.
  local window, spent, previous_window, previous_spent = 0, 0, 0, 0
  if stored then
    local s, c, b, f = string.match(stored, '(%S+) (%S+) (%S+) (%S+)')
    window, spent, previous_window, previous_spent = tonumber(s), tonumber(c), tonumber(b), tonumber(f)
  end
  if window == before then
    previous_window, previous_spent = window, spent
    window, spent = start, 0
  elseif window > start and not (window == next and after ~= 0) then
    window, previous_window = start, before
    call('HSET', KEYS[1], name, format('%d %d %d %d', window, spent, previous_window, previous_spent))
  elseif window < start then
    window, spent, previous_window, previous_spent = start, 0, before, 0
  end
  return window, spent, previous_window, previous_spent, window == next and after or next, length
end
