# Functions for the steps of growth.sh and replacement.sh.
# shellcheck shell=bash
cd "$HOME/.." || exit

# shows FILTER ARGUMENT... : the command's JSON satisfies the jq filter.
shows() { hearth -o json "${@:2}" | tee output | jq -e "$1" >/dev/null; }

# eventually COMMAND... : for state that agents report on their own.
eventually() {
  local deadline=$((SECONDS + 120))
  until (set +x; "$@"); do
    if ((SECONDS > deadline)); then cat output >&2 && return 1; fi
    sleep 2
  done
}

# fill VOLUME [FILE]
fill() { head -c 1M /dev/urandom >"${2:-$1}.raw" && hearth volume upload "$1" "${2:-$1}.raw" --raw; }

# holds VOLUME [FILE]
holds() { hearth volume download "$1" download --force && cmp download "${2:-$1}.raw"; }

# create_vm NAME [VOLUME_OPTION...]
create_vm() {
  hearth vm create "$1" --disk 16MiB --memory 64MiB --no-start --wait
  hearth volume create "$1" --size 1MiB --wait "${@:2}"
  fill "$1"
  hearth volume attach "$1" "$1" --wait
}

# back_up VM : writes the backup's ID to VM.backup.
back_up() { hearth backup create "$1" --wait && hearth -o json backup list | jq -er --arg vm "$1" '.[] | select(.vm == $vm).id' >"$1.backup"; }

trash_items() { hearth -o json trash list | jq -er ".[] | select($1).id"; }
