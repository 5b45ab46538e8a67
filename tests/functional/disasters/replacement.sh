# The steps of replacement.rs. Each VM has a volume of its name, and none has an operating system.
# shellcheck shell=bash

# keeps_replica ARGUMENT... : the command fails, because it would cost the last copy.
keeps_replica() {
  if hearth "$@" 2>refusal || ! grep 'may be the only copy' refusal; then
    cat refusal >&2
    return 1
  fi
}

# Its backup and the upload have older data than its replica.
is_protected() {
  keeps_replica vm restore "$(<"$1.backup")" --overwrite
  keeps_replica volume upload "$1" old.raw --raw
  keeps_replica volume detach "$1"
  keeps_replica vm replication delete "$1"
  keeps_replica vm delete "$1"
}

set_storage() {
  mkdir -p shared "$HOME/pool"
  touch shared/.hearth-shared "$HOME/pool/.hearth-pool"
  hearth config set agent.shared_dir "$PWD/shared"
  hearth config set agent.pools.fast "$HOME/pool" --restart
}

lose_pool() { rm -r "$HOME/pool"; }

create_vms() {
  echo a-long-passphrase >passphrase
  hearth backup target create nas --directory "$PWD/nas" --passphrase-file passphrase
  hearth node cordon lost
  create_vm remote
  hearth node uncordon lost
  hearth node cordon survivor
  create_vm saved --pool fast
  for vm in replicated forgotten early late; do create_vm $vm; done
  hearth node uncordon survivor
  back_up forgotten
  mv forgotten.raw old.raw
  fill forgotten
  for vm in remote replicated forgotten; do hearth vm replication set $vm --every 1d --wait; done

  hearth volume create nfs --size 1MiB --class shared --wait
  fill nfs
  hearth volume attach nfs saved --wait
  back_up saved
  hearth vm snapshot create saved before --wait
  fill nfs newer
  for vm in saved replicated late; do hearth vm start $vm --wait; done
}

# A failover needs the leases of both the agent and the fencing agent to have ended.
is_down() {
  local pki=$HEARTH_DATA_DIR/pki
  shows '.state == "down"' node show lost &&
    etcdctl --endpoints https://127.0.0.1:2379 --cacert "$pki/ca.crt" --cert "$pki/plasmavmc.crt" --key "$pki/plasmavmc.key" \
      get /plasmavmc/v1/guardleases/lost -w json | jq -e '.kvs == null' >/dev/null
}

fail_over() {
  eventually is_down
  hearth vm replication failover replicated --wait
  holds replicated
  is_protected forgotten
}

restore_elsewhere() {
  hearth vm restore "$(<saved.backup)" --name copy --wait
  holds copy-saved saved
  holds copy-nfs nfs
  hearth vm delete early
}

lacks_disk() { shows 'tostring | contains("is missing")' vm show "$1"; }

restore_in_place() {
  eventually lacks_disk saved
  hearth vm restore "$(<saved.backup)" --overwrite --wait
  hearth vm start saved --wait
  holds saved
  holds nfs
  hearth vm delete late --wait
  for volume in early late; do hearth volume delete $volume --wait; done
  hearth node uncordon lost
  eventually lacks_disk forgotten
  is_protected forgotten
}

fail_over_late() {
  eventually is_down
  hearth vm replication failover forgotten --wait
  holds forgotten
}

is_healthy() { hearth status >output && ! grep -E 'disk-superseded|replication-lag' output; }

check_recovered() {
  for vm in remote replicated forgotten; do hearth vm replication run $vm --wait; done
  shows '[.[].name] | sort == ["copy", "forgotten", "remote", "replicated", "saved"]' vm list
  shows '[.[].state] == ["lost"]' vm snapshot list saved
  hearth trash restore "$(trash_items '.name == "nfs"' | tail -n 1)" --name newer
  eventually shows '.state == "available"' volume show newer
  holds newer
  for item in $(trash_items '.reason == "superseded"'); do hearth trash purge "$item"; done
  eventually is_healthy
}
