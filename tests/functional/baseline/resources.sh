# shellcheck shell=bash
# The kinds of resources that the soak, external.rs and disasters/inventory.rs do not create. soak.rs calls these functions in order.
cd "$HOME" || exit

create() {
  hearth iam user create grace --invite --require-mfa
  hearth iam group set staff user/grace
  hearth iam client create portal --redirect-uri https://portal.test/callback --allowed-group staff
  hearth iam application set wiki page.read page.edit --on project/default
  hearth iam settings update --organisation-name 'Example Ltd'
  hearth network create dual --subnet 10.30.0.0/24 --ipv6-subnet auto
  hearth security-group create site --ingress tcp:7
  hearth ip-pool create lan --range 10.90.0.100-10.90.0.102 --all-projects --default
  hearth dns zone create example.test --nameservers ns1.example.invalid
  hearth dns sign example.test
  hearth vm create site --image tiny --memory 96MiB --security-group site --label tier=front --wait
}

# Needs the inventory.
publish() {
  hearth floating-ip create front --vm site
  hearth floating-ip create door
  hearth port-forward create door tcp:7 site:7
  hearth load-balancer create balancer --selector tier=front --listen tcp:7
  hearth dns record set example.test www A --floating-ip front
  hearth backup create web --wait
  hearth backup schedule create nightly --schedule "daily $(date -ud '12 hours' +%H:%M)" --all --keep-daily 7
  hearth db backup shop shop.backup
}

probe() {
  for address in 10.90.0.{100..102}; do
    # The guest echoes.
    timeout 5 bash -c "exec 3<>/dev/tcp/$address/7; echo hello >&3; head -n 1 <&3" | grep hello
  done
}

# The upgrade must not change this output.
show() {
  json() { hearth -o json "${@:2}" | jq -c "$1"; }
  json . iam user show grace
  json . iam group list
  json . iam client show portal
  json . iam application show wiki
  json . iam settings show
  json . iam provider show sso
  json . iam link list user/kim
  json . ip-pool show lan
  json 'map({name, address, vm})' floating-ip list
  json . port-forward list
  json '{address, selector, listeners}' load-balancer show balancer
  json . backup schedule show nightly
  json . backup list
  json . cluster backup list
  json . vm snapshot list web
  dig @127.0.0.1 -p 5300 +short www.example.test A example.test DNSKEY | sort
}

# The release's CLI against the new servers.
use() {
  hearth audit verify
  hearth db restore copy shop.backup
  hearth db backup copy copy.backup
  grep -a price42 copy.backup >/dev/null
  hearth vm restore "$(hearth -o json backup list | jq -r '.[0].id')" --name restored --wait
  hearth volume download restored-data restored.raw
  test "$(head -n 1 restored.raw)" = on-the-volume
  hearth vm migrate site --wait
  hearth vm stop web --wait
  hearth vm snapshot rollback web tuesday --wait
  hearth load-balancer delete balancer
  hearth port-forward delete door tcp:7
  hearth floating-ip detach front
  hearth dns zone delete example.test --force
  for vm in restored site web; do hearth vm delete "$vm" --wait; done
}

# Leaves the default project empty for the soak.
delete() {
  hearth backup schedule delete nightly
  hearth floating-ip delete front
  hearth floating-ip delete door
  hearth ip-pool delete lan
  for project in blue default; do
    export HEARTH_PROJECT=$project
    hearth trash purge --all
    hearth -o json volume list | jq -r '.[].name' | xargs -rn 1 hearth volume delete --purge --wait
  done
  hearth image delete own --project blue
  hearth network delete back
}
