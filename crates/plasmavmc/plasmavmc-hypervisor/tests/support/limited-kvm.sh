#!/usr/bin/env bash
# QEMU on a pretended KVM host with 36 address bits. Hyper-V enlightenments fail with the text of $0.refusal, if that exists.
# With $0.stall, they make it hang. It also hangs if it is confined, as the user of a guest.
[ -O "$0" ] || exec sleep 600
words=()
for word in "$@"; do
  case $word in
    kvm) word=tcg ;;
    host | host,*) word=qemu64,phys-bits=36 ;;
    x86_64-cpu.hv-*)
      [ ! -e "$0.stall" ] || exec sleep 600
      if [ -e "$0.refusal" ]; then
        cat "$0.refusal" >&2
        exit 1
      fi
      # One that the emulator accepts.
      word=x86_64-cpu.hv-relaxed=on
      ;;
  esac
  words+=("$word")
done
exec qemu-system-x86_64 "${words[@]}"
