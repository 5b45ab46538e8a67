#!/usr/bin/env bash
# Builds a container image of two layers in the current directory, starts a registry on loopback, and pushes the image
# as `team/app:1`. The registry's user is `ci`, with the password `secret`.
set -euo pipefail

umoci init --layout oci
umoci new --image oci:1
umoci unpack --image oci:1 bundle
root=bundle/rootfs
mkdir -p "$root"/{bin,etc,srv/www,tmp}
cp /bin/busybox "$root/bin/"
chroot "$root" /bin/busybox --install -s /bin
printf 'root:x:0:0::/:/bin/sh\napp:x:1000:1001::/srv:/bin/sh\n' >"$root/etc/passwd"
printf 'root:x:0:\napp:x:1001:\nstaff:x:50:app\n' >"$root/etc/group"
echo old | tee "$root/srv/www/index.html" >"$root/srv/removed"
chown 1000:1001 "$root/srv"
umoci repack --refresh-bundle --image oci:1 bundle

rm "$root/srv/removed"
echo hello >"$root/srv/www/index.html"
umoci repack --image oci:1 bundle
umoci config --image oci:1 --config.user app --config.workingdir /srv --config.env PATH=/bin --config.env GREETING=hi \
  --config.cmd sh --config.cmd -c --config.cmd 'trap "echo stopping; exit 0" TERM; httpd -p 8080 -h www; echo serving; sleep 9999 & wait'

cat >htpasswd <<'END'
ci:$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW
END
cat >registry.yml <<END
version: 0.1
storage: {filesystem: {rootdirectory: $PWD/registry}}
http: {addr: "127.0.0.1:5000"}
auth: {htpasswd: {realm: test, path: $PWD/htpasswd}}
END
docker-registry serve "$PWD/registry.yml" >registry.log 2>&1 </dev/null &
until curl -so /dev/null --noproxy '*' http://127.0.0.1:5000/v2/; do
  kill -0 $!
  sleep 0.1
done
skopeo --insecure-policy copy -q --dest-tls-verify=false --dest-creds ci:secret oci:oci:1 docker://127.0.0.1:5000/team/app:1
skopeo --insecure-policy copy -q oci:oci:1 docker-archive:docker.tar:app:1
