# The steps of growth.rs. `web` runs Linux; each other VM has a volume of its name, and no operating system.
# shellcheck shell=bash

# on_node NODE COMMAND... : the command's VMs and volumes are placed on that node.
on_node() {
  local others node
  others=$(hearth -o json node list | jq -r --arg node "$1" '.[].name | select(. != $node)')
  for node in $others; do hearth node cordon "$node"; done
  "${@:2}"
  for node in $others; do hearth node uncordon "$node"; done
}

# Writes `hearth status` to the file `output`. Exit code 10 means a critical finding; any other failure is an error.
read_status() { hearth status >output 2>&1 || [[ $? == 10 ]]; }

# findings_are CHECK... : `hearth status` reports exactly these checks, apart from those of the host's disk.
findings_are() {
  local checks
  read_status || return
  checks=$(sed -nE '/^warning: disk-(low|slow)/d; s/^(critical|warning): ([a-z-]+).*/\2/p' output | sort -u | xargs)
  [[ $checks == "$*" ]]
}

status_advises() { read_status && grep -F "$1" output; }

# is_refused TEXT ARGUMENT...
is_refused() { ! hearth "${@:2}" 2>output && grep -F "$1" output; }

identity() { hearth -o json vm show "$1" | jq -ec '[.id, .dns_name, .address]'; }

guest_has_note() { hearth vm exec web -- cat /data/note >output 2>&1 && [[ $(<output) == "$1" ]]; }

write_note() { hearth vm exec web -- sh -c "echo $1 >/data/note && sync"; }

boot_id() { hearth vm exec web -- cat /proc/sys/kernel/random/boot_id; }

create_detached_volume() { hearth volume create "$1" --size 1MiB --wait && fill "$1"; }

create_first_cluster() {
  hearth up --no-first-vm
  hearth iam project create blue
  hearth db create shop --project blue

  # The directory `private` has its content on this machine only. `nas` stands for a mount that all machines have.
  mkdir private "$HOME/backup-disk"
  mount --bind "$HOME/backup-disk" private
  echo a-long-passphrase >passphrase
  hearth backup target create nas --directory "$PWD/nas" --passphrase-file passphrase
  hearth backup target create private --directory "$PWD/private/backups" --passphrase-file passphrase

  on_node node02 hearth vm create web --image tiny --wait-for guest
  write_note old
  hearth vm snapshot create web before --wait
  write_note new
  boot_id >boot-id
  on_node node03 create_vm saved
  on_node node03 create_detached_volume loose
  on_node node02 create_detached_volume deleted
  hearth volume delete deleted --wait
  on_node node03 hearth vm create unstarted --image tiny --no-start --wait
  hearth vm delete unstarted --wait
}

# Nothing is moved while an option conflicts, or while a VM cannot join the others on the first node.
check_refusals() {
  is_refused "without --public-name" up --address 10.90.0.1 --public-name cloud.example.com
  hearth group create pair --apart --strict
  for vm in left right; do hearth vm create $vm --disk 16MiB --memory 64MiB --no-start --group pair --wait; done
  is_refused "the group \`pair\`" up --address 10.90.0.1
  shows '.node == "node02"' vm show web
  for vm in left right; do hearth vm delete $vm --purge --wait; done
}

check_merged() {
  shows '[.[].name] == ["node01"]' node list
  [[ $(boot_id) == "$(<boot-id)" ]]
  guest_has_note new
  hearth vm snapshot rollback web before --wait
  eventually guest_has_note old
  holds saved
  holds loose
  hearth volume delete loose --wait
  hearth trash restore unstarted
  hearth vm delete unstarted --wait
  hearth trash restore "$(trash_items '.name == "deleted"')"
  eventually shows '.state == "available"' volume show deleted
  holds deleted
  hearth volume delete deleted --wait
  eventually findings_are
}

close_port() {
  nft -f - <<<"table inet firewall { chain input { type filter hook input priority 0; iif eth0 tcp dport $1 drop; }; }"
}

open_ports() { nft delete table inet firewall; }

prepare_for_losses() {
  # This machine uses the first one's directory, and has not created a repository of its own.
  hearth backup create saved --target private --wait
  [[ ! -e private/backups ]]
  hearth backup target delete private

  fill saved
  hearth backup create saved --target nas --wait
  hearth vm replication set web --to survivor --every 1d --wait
  on_node node01 create_vm scratch
  on_node node01 hearth vm create unwanted --disk 16MiB --memory 64MiB --no-start --wait
  on_node third create_vm late
  hearth backup create late --target nas --wait
  for vm in web saved late; do identity $vm >$vm.identity; done
  eventually findings_are
}

check_advice_for_lost_machine() {
  eventually status_advises "hearth node remove node01 --restore-vms --rotate-keys"
  hearth vm delete unwanted
  hearth node remove node01 --dry-run >plan
  grep -E 'default/web .*replica' plan
  grep -E 'default/saved .*backup' plan
}

keeps_identity() { [[ $(identity "$1") == "$(<"$1.identity")" ]]; }

check_machine_removed() {
  eventually guest_has_note old
  holds saved
  keeps_identity web
  keeps_identity saved

  # The deletion that waited for the lost node has ended. The VM without a copy is reported until it is deleted.
  shows '[.[].name] | sort == ["late", "saved", "scratch", "web"]' vm list
  eventually findings_are two-voters vms-lost
  hearth vm delete scratch --wait
  hearth volume delete scratch --wait
  on_node survivor create_vm scratch
  eventually shows '[.[].name] | sort == ["survivor", "third"]' node list
  eventually findings_are two-voters
  boot_id >boot-id
}

check_advice_for_lost_quorum() {
  eventually status_advises "hearth cluster repair --restore-vms --rotate-keys"
}

check_repaired() {
  shows 'any(.name == "last")' project list
  [[ $(boot_id) == "$(<boot-id)" ]]
  for vm in saved late; do
    holds $vm
    keeps_identity $vm
  done
  eventually shows '[.[].name] == ["survivor"]' node list
  eventually findings_are
}
