# firewalls.sh: prints a line for each firewall that may block other machines. Changes nothing.
if ufw status 2>/dev/null | grep -q '^Status: active'; then
  echo ufw
else
  for program in iptables ip6tables; do
    ! $program -S INPUT 2>/dev/null | grep -qE 'DROP|REJECT' || echo $program
  done
fi
if firewall-cmd --state >/dev/null 2>&1; then
  device=$(ip -oneline route show default 2>/dev/null | sed -n '1s/.* dev \([^ ]*\).*/\1/p')
  echo "firewalld $(firewall-cmd --get-zone-of-interface="$device" 2>/dev/null || firewall-cmd --get-default-zone)"
fi
nft list chains 2>/dev/null | while read -r word first second third _; do
  case "$word $third" in
    "table "*) table="$first $second" ;;
    "chain "*) chain=$first ;;
    "type input")
      case "$table $chain" in *" flota"*|*" firewalld "*|ip*" filter INPUT") continue ;; esac
      ! nft list chain $table "$chain" | grep -qwE 'drop|reject|jump|goto' || echo "nft $table $chain" ;;
  esac
done
exit 0
