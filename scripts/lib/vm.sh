# QEMU machines in the place of bare ones: blank disks, firmware, and a network to start from. scripts/launch-node0{1,2,3}.sh
# call `launch`; scripts/provision-net.sh makes the network. What the machines are stands in nix/cluster.nix.
#
#   HEARTH_VM_FIRMWARE   uefi (as absent) or bios
#   HEARTH_VM_MEMORY     MiB; 6144, since the NixOS installer runs from memory. The Debian one needs 2048
#   HEARTH_VM_CPUS       2
#   HEARTH_VM_DISK       size of a disk that is made; 16G
#   HEARTH_VM_DIR        where disks are kept; target/vms
#   HEARTH_VM_ACCEL      kvm or tcg; tried out when absent
#   HEARTH_VM_IMAGE      image whose kernel KVM is tried with; target/images/tiny.qcow2, as ./hearth makes it
# shellcheck shell=bash disable=SC2154

vm_usage() {
  cat <<TEXT
$(basename "$0"): runs $1 of nix/cluster.nix as a QEMU machine on this terminal (Ctrl-a x ends it)

  --network   start from the network even if the disk has a system
  --blank     with a new, blank disk
  --show      print QEMU's command line and end
  -- WORDS    more words for QEMU

scripts/provision-net.sh up makes its network first. Settings are listed in scripts/lib/vm.sh.
TEXT
}

# inventory NODE KEY: a text of the node's entry in nix/cluster.nix, as it is formatted there.
inventory() {
  sed -n "/^    $1 = {/,/^    };/s/^ *$2 = \"\(.*\)\";/\1/p" "$here/nix/cluster.nix"
}

# On some machines /dev/kvm opens, small guests run, and every ordinary kernel hangs: one is tried, once for each boot.
accelerator() {
  local verdict image=${HEARTH_VM_IMAGE:-$here/target/images/tiny.qcow2}
  verdict=$vms/accelerator-$(cat /proc/sys/kernel/random/boot_id)
  if [ -n "${HEARTH_VM_ACCEL:-}" ]; then
    echo "$HEARTH_VM_ACCEL"
    return
  fi
  if [ ! -s "$verdict" ]; then
    echo tcg >"$verdict"
    if [ ! -w /dev/kvm ]; then
      echo "no access to /dev/kvm: the machine is emulated" >&2
    elif [ ! -s "$image" ]; then
      echo "no image to try KVM with (./hearth up makes it): the machine is emulated" >&2
      rm -f "$verdict"
      echo tcg
      return
    elif timeout 20 qemu-system-x86_64 -nodefaults -display none -machine q35 -accel kvm -cpu host -m 256 -no-reboot \
      -drive "file=$image,format=qcow2,if=virtio,snapshot=on" -serial stdio </dev/null 2>/dev/null |
      grep --max-count=1 --quiet 'hearth-tiny: kernel is up'; then
      echo kvm >"$verdict"
    else
      echo "no kernel comes up under KVM here: the machine is emulated" >&2
    fi
  fi
  cat "$verdict"
}

launch() {
  local node=$1 network='' blank='' show='' accel mac serial disk more=()
  shift
  while [ $# -gt 0 ]; do
    case "$1" in
    --network) network=1 ;;
    --blank) blank=1 ;;
    --show) show=1 ;;
    --)
      shift
      more=("$@")
      break
      ;;
    *)
      vm_usage "$node"
      [ "$1" = --help ]
      exit
      ;;
    esac
    shift
  done
  vms=${HEARTH_VM_DIR:-$here/target/vms}
  mkdir -p "$vms"
  mac=$(inventory "$node" mac)
  serial=$(inventory "$node" diskSerial)
  if [ -z "$mac" ] || [ -z "$serial" ]; then
    echo "error: nix/cluster.nix has no machine \`$node\` with \`mac\` and \`diskSerial\`" >&2
    exit 1
  fi
  disk=$vms/$node.qcow2
  if [ -n "$blank" ] || [ ! -e "$disk" ]; then
    rm -f "$disk" "$vms/$node.vars"
    qemu-img create -q -f qcow2 "$disk" "${HEARTH_VM_DISK:-16G}"
  fi
  accel=$(accelerator)

  # The disk first: a blank one is passed over, one with a system is not installed again.
  local disk_order=1 net_order=2
  [ -z "$network" ] || disk_order=3
  local words=(
    -name "$node" -machine q35 -accel "$accel" -m "${HEARTH_VM_MEMORY:-6144}" -smp "${HEARTH_VM_CPUS:-2}"
    -rtc clock=host -device virtio-rng-pci -display none -serial mon:stdio
    -blockdev "driver=qcow2,node-name=disk,discard=unmap,file.driver=file,file.filename=$disk"
    -device "virtio-blk-pci,drive=disk,serial=$serial,bootindex=$disk_order"
    -netdev "tap,id=lan,ifname=$node,script=no,downscript=no"
  )
  [ "$accel" = kvm ] && words+=(-cpu host) || words+=(-cpu max)
  case "${HEARTH_VM_FIRMWARE:-uefi}" in
  bios) words+=(-device "virtio-net-pci,netdev=lan,mac=$mac,bootindex=$net_order") ;;
  uefi)
    if [ ! -e /usr/share/OVMF/OVMF_CODE_4M.fd ]; then
      echo "error: UEFI needs firmware: apt-get install ovmf; or HEARTH_VM_FIRMWARE=bios" >&2
      exit 1
    fi
    [ -e "$vms/$node.vars" ] || cp /usr/share/OVMF/OVMF_VARS_4M.fd "$vms/$node.vars"
    words+=(
      -drive "if=pflash,format=raw,readonly=on,file=/usr/share/OVMF/OVMF_CODE_4M.fd"
      -drive "if=pflash,format=raw,file=$vms/$node.vars"
      # No iPXE in the card: as with most real ones it comes over the network.
      -device "virtio-net-pci,netdev=lan,mac=$mac,bootindex=$net_order,romfile="
    )
    ;;
  *)
    echo "error: HEARTH_VM_FIRMWARE is \`uefi\` or \`bios\`" >&2
    exit 64
    ;;
  esac
  if [ -n "$show" ]; then
    printf '%q ' qemu-system-x86_64 "${words[@]}" "${more[@]}"
    echo
    return
  fi
  if ! ip link show "$node" >/dev/null 2>&1; then
    echo "error: the machine has no network: scripts/provision-net.sh up" >&2
    exit 1
  fi
  exec qemu-system-x86_64 "${words[@]}" "${more[@]}"
}
