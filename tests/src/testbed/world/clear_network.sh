# Removes all kernel network state but the link `$uplink`. It is part of other scripts.
# shellcheck disable=SC2154 # The enclosing script sets `uplink`.
nft flush ruleset
for family in -4 -6; do
  tables=$(ip "$family" rule | sed -n 's/.* lookup \([0-9]*\).*/\1/p' | sort -u)
  for table in $tables; do
    ip "$family" route flush table "$table"
  done
  ip "$family" rule flush
  ip "$family" rule add from all lookup main priority 32766
done
for link in $(ip -o link | sed 's/^[0-9]*: \([^:@]*\).*/\1/'); do
  [[ $link == lo || $link == "$uplink" ]] || ip link delete "$link" 2>/dev/null
done
links=$(ip -o link | wc -l)
[[ $links == 2 ]]
