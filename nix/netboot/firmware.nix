# The part of linux-firmware that wired network cards and disk controllers need. Most of the rest is for GPUs and wireless cards.
{ runCommand, linux-firmware }:
runCommand "hearth-installer-firmware" { } ''
  mkdir -p $out/lib/firmware
  cd ${linux-firmware}/lib/firmware
  shopt -s nullglob
  # Each name is a pattern, so that one which a release has dropped is no error.
  cp --recursive --dereference --parents --no-preserve=mode --target-directory $out/lib/firmware \
    bnx2* cbfw* ct2fw* ctfw* cxgb* e100* intel/ice* isci* myri10ge* phanfw* qed* ql2* qlogic* rtl_nic* tehuti* tigon*
''
