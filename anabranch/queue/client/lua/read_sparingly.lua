-- New entries of streams, not more than a few megabytes at a time; of one that is too long only its length.
-- KEYS streams   ARGV[1] bytes that an entry may have, ARGV[2] bytes of all, ARGV[3..] ids that were read last
-- Answers {index into KEYS, id, bytes, fields and values (none if too long)} for each.
local longest, all = tonumber(ARGV[1]), tonumber(ARGV[2])
local found = {}
for index, key in ipairs(KEYS) do
  local after, share = ARGV[index + 2], tonumber(ARGV[2]) / #KEYS -- whoever writes much holds up nobody else
  while share > 0 and all > 0 do
    -- One by one: a script has to hold what it reads.
    local entry = redis.call('XRANGE', key, '(' .. after, '+', 'COUNT', 1)[1]
    if not entry then break end
    local size = 0
    for _, word in ipairs(entry[2]) do size = size + #word end
    found[#found + 1] = {index, entry[1], size, size > longest and {} or entry[2]}
    local takes = 100 + (size > longest and 0 or size)
    after, share, all = entry[1], share - takes, all - takes
  end
end
return found
