# shellcheck shell=bash
# The shell steps of external.rs. EXTERNAL is the directory of the servers outside the cluster, and HOST their address.
cd "$EXTERNAL" || exit

# Runs on the LAN's own host. The sandbox ends the servers.
serve() {
  local key=(-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2)
  openssl req -x509 "${key[@]}" -subj /CN=ca -keyout ca.key -out ca.crt
  openssl req -x509 "${key[@]}" -subj /CN=server -keyout server.key -out server.crt -CA ca.crt -CAkey ca.key \
    -addext basicConstraints=CA:FALSE -addext "subjectAltName=IP:$HOST"
  mkdir ldap
  printf 'include /etc/ldap/schema/%s.schema\n' core cosine inetorgperson nis >slapd.conf
  cat >>slapd.conf <<END
TLSCertificateFile $PWD/server.crt
TLSCertificateKeyFile $PWD/server.key
database ldif
suffix o=test
directory $PWD/ldap
rootdn cn=admin,o=test
rootpw bind-password
access to * by users read by anonymous auth
END
  slapadd -f slapd.conf <<END
dn: o=test
objectClass: organization
o: test

dn: uid=lee,o=test
objectClass: inetOrgPerson
uid: lee
cn: lee
sn: lee
userPassword: ldap-password

dn: cn=engineers,o=test
objectClass: groupOfNames
member: uid=lee,o=test
END
  slapd -d 0 -h "ldaps://$HOST:6360" -f slapd.conf &>slapd.log &
  /usr/bin/python3 "$(dirname "$0")/provider.py" "$HOST" "$PWD" &>provider.log &
  bash "$(dirname "$0")/../../src/ceph.sh" "$PWD/ceph" "$HOST" &>ceph.log &
}

is_ready() {
  cat ./*.log
  grep -qx ready ceph.log && : <"/dev/tcp/$HOST/6360" && curl -sSf --noproxy '*' --cacert ca.crt "https://$HOST:9444/keys"
}

# What ceph.md and bridged-networks.md ask of each machine.
prepare() {
  sysctl net.bridge.bridge-nf-call-iptables=0
  cat >>"$HEARTH_DATA_DIR/conf/node.toml" <<END

[overrides.agent.ceph]
monitors = ["$HOST:3300"]
pool = "vms"
namespace = "hearth"
user = "hearth"
keyring = "$PWD/ceph/hearth.keyring"
END
  hearth config apply
}

create() {
  echo bind-password | hearth iam directory set corp "ldaps://$HOST:6360" --ca ca.crt --bind-dn cn=admin,o=test
  echo provider-secret | hearth iam provider set sso "https://$HOST:9444" --ca ca.crt --client-id hearth
  hearth iam user create kim --invite
  hearth iam link create user/kim sso 248289761001

  hearth bridge create lan --uplink eth0 --subnet 10.90.0.0/24 --range 10.90.0.120-10.90.0.120
  hearth vm create bridged --image tiny --memory 96MiB --network lan --wait
  hearth vm create ha --image tiny --memory 96MiB --ha --volume-class rbd --wait
  hearth image import --name installer "$INSTALLER"
  hearth vm create pc --cdrom installer --disk 1GiB --secure-boot --tpm --memory 512MiB --wait
}

# Both need a secret that the release has sealed.
sign_in() {
  local ca=$HEARTH_DATA_DIR/pki/ca.crt issuer
  hearth iam directory sync corp
  hearth iam group list | grep engineers
  echo ldap-password | HEARTH_CONFIG=$HOME/lee.toml hearth login --url https://127.0.0.1:8440 --ca "$ca" --username lee --password-stdin
  issuer=$(curl -sSf --noproxy '*' --cacert "$ca" https://127.0.0.1:8443/.well-known/openid-configuration | jq -r .issuer)
  cat "$ca" ca.crt >both.crt
  rm -f cookies
  browse() { curl -sS --fail-with-body --noproxy '*' --cacert both.crt --location --cookie cookies --cookie-jar cookies "$issuer/$1"; }
  browse federation/sso
  browse account | grep -w kim
}

delete() {
  for vm in bridged ha; do hearth vm delete "$vm" --wait; done
  hearth trash purge --all
  hearth image delete installer
  hearth bridge delete lan
}
