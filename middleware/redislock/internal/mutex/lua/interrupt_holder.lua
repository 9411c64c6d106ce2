-- interrupt_holder writes the interrupt key, which the holder reads at its next renewal.
-- The key expires after free_in ms, the rest of the lease, because by then the holder has
-- renewed or lost the lock. If the holder's token names an inbox, the function also
-- publishes "<token> interrupt", which takes effect immediately. It returns true if the
-- server has refused that message.
local function interrupt_holder(key, owner, free_in, now_us, inbox_prefix)
  local address = string.match(owner, '^%w+%.(%w+)%.')
  local published = address and redis.pcall('PUBLISH', inbox_prefix .. address, owner .. ' interrupt')
  local set = {'SET', key, string.format('%s %.0f', owner, now_us), 'PX', math.max(1, free_in)}
  if address then
    redis.pcall(unpack(set)) -- if memory is full, the message is enough
  else
    redis.call(unpack(set))
  end
  return address ~= nil and type(published) ~= 'number'
end
