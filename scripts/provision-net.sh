#!/usr/bin/env bash
# The network that the machines of scripts/launch-node0{1,2,3}.sh start from: a bridge with this machine on it, a port for
# each of them, and dnsmasq, which gives them the addresses of nix/cluster.nix and leads them to a script for iPXE.
#
#   scripts/provision-net.sh up [SOURCE]   SOURCE is the URL of the script (default: Kindling's on this machine), or the
#                                          directory that `nix build ./nix#netboot` made
#   scripts/provision-net.sh boot SOURCE   changes the source while machines run
#   scripts/provision-net.sh down
#
# Needs root, and the packages dnsmasq-base, ipxe for UEFI, and python3 for a directory. It answers on its own bridge only.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
. "$here/scripts/lib/vm.sh"

bridge=hearth-lan
run=/run/hearth-provision

value() { sed -n "s/^ *$1 = \"\?\([^\";]*\)\"\?;/\1/p" "$here/nix/cluster.nix" | head -1; }
nodes() { sed -n 's/^    \([a-z0-9-]*\) = {$/\1/p' "$here/nix/cluster.nix"; }

stop_servers() {
  local file
  for file in "$run"/*.pid; do
    [ -s "$file" ] || continue
    if kill "$(cat "$file")" 2>/dev/null; then timeout 5 tail --pid "$(cat "$file")" -s 0.1 -f /dev/null || true; fi
    rm -f "$file"
  done
}

down() {
  stop_servers
  for link in $(nodes) "$bridge"; do ip link delete "$link" 2>/dev/null || true; done
  rm -rf "$run"
}

up() {
  local node
  command -v dnsmasq >/dev/null || {
    echo "error: dnsmasq is not installed: apt-get install dnsmasq-base" >&2
    exit 1
  }
  down
  mkdir -p "$run"
  ip link add "$bridge" type bridge
  ip address add "$(value gateway)/$(value prefixLength)" dev "$bridge"
  ip link set "$bridge" up
  for node in $(nodes); do
    ip tuntap add "$node" mode tap
    ip link set "$node" master "$bridge" up
  done
  serve "$1"
}

serve() {
  local address url=$1 node
  address=$(value gateway)
  stop_servers
  if [ -d "$url" ]; then
    python3 -m http.server --bind "$address" --directory "$(realpath "$url")" 8080 </dev/null >"$run/http.log" 2>&1 &
    echo $! >"$run/http.pid"
    url=http://$address:8080/netboot.ipxe
  fi
  [ -n "$url" ] || url=http://$address:8446/boot.ipxe
  {
    # It is also the inventory's name server.
    echo "interface=$bridge"
    echo "except-interface=lo"
    echo "bind-interfaces"
    echo "dhcp-range=$address,static"
    echo "dhcp-ignore-clid"
    echo "dhcp-option=option:router,$address"
    echo "enable-tftp"
    echo "tftp-root=/usr/lib/ipxe"
    # Firmware gets iPXE, iPXE gets its script.
    echo "dhcp-match=set:ipxe,175"
    echo "dhcp-match=set:uefi,option:client-arch,7"
    echo "dhcp-match=set:uefi,option:client-arch,9"
    echo "dhcp-boot=tag:ipxe,$url"
    echo "dhcp-boot=tag:!ipxe,tag:uefi,snponly.efi"
    echo "dhcp-boot=tag:!ipxe,tag:!uefi,undionly.kpxe"
    for node in $(nodes); do
      echo "dhcp-host=$(inventory "$node" mac),$(inventory "$node" address),$node,infinite"
    done
  } >"$run/dnsmasq.conf"
  [ -e /usr/lib/ipxe/snponly.efi ] || sed -i '/^tftp\|^enable-tftp/d' "$run/dnsmasq.conf"
  dnsmasq --conf-file="$run/dnsmasq.conf" --pid-file="$run/dnsmasq.pid" --dhcp-leasefile="$run/leases" --user=root
  echo "machines start from $url; now scripts/launch-node01.sh"
}

case "${1:-}" in
up) up "${2:-}" ;;
boot) serve "${2:?the URL of a script, or a directory}" ;;
down) down ;;
*)
  sed -n '2,/^[^#]/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}" >&2
  exit 64
  ;;
esac
