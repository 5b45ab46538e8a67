//! Installs the package with `apt-get` on a minimal Debian under systemd, and runs the README's commands.

use std::path::Path;
use std::time::Instant;

use anyhow::Result;
use hearth_tests::booted::SystemdMachine;
use hearth_tests::{Cmd, Sandbox, root};

/// Adds the repository, after checking that apt rejects it when its signed index is tampered with. The first
/// line makes sure that the system is minimal: it has neither a compiler nor QEMU.
const ADD_REPOSITORY: &str = r#"
if command -v cc || command -v qemu-img; then exit 1; fi
cp /mnt/release/hearth-archive-keyring.gpg /etc/apt/keyrings/
echo "deb [signed-by=/etc/apt/keyrings/hearth-archive-keyring.gpg] copy:/mnt/release ./" >/etc/apt/sources.list.d/hearth.list
update="apt-get update --error-on=any --no-list-cleanup -o Dir::Etc::SourceList=sources.list.d/hearth.list -o Dir::Etc::SourceParts=-"
sed -i s/Hearth/Hurth/ /mnt/release/InRelease
if $update; then exit 1; fi
sed -i s/Hurth/Hearth/ /mnt/release/InRelease
$update
"#;
const INSTALL: &str = "DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends hearth";
/// Serves a VMDK over HTTPS on port 4443, with a certificate from a new CA that the machine trusts.
const SERVE_VMDK: &str = "
cd /srv
qemu-img convert -O vmdk -o subformat=streamOptimized /usr/lib/hearth/images/tiny.qcow2 disk.vmdk
new='openssl req -x509 -nodes -newkey rsa:2048'
$new -subj /CN=ca -keyout ca.key -out ca.crt
$new -subj /CN=server -keyout key -out cert -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1
cp ca.crt /usr/local/share/ca-certificates/
update-ca-certificates
systemd-run -p WorkingDirectory=/srv openssl s_server -WWW -accept 127.0.0.1:4443 -cert cert -key key
";

/// `suite` is a Debian release such as `bookworm`, and `release_dir` holds the files of a Hearth release.
/// With a `cloud_image`, a VM is also booted from that image.
pub(super) fn install_and_use(suite: &str, release_dir: &Path, cloud_image: Option<&Path>) -> Result<()> {
    // The script prints the directory of a minimal Debian, which the machine below boots from.
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR")).join("clean-debian");
    let debian_root = super::script("clean-debian.sh")
        .arg(suite)
        .arg(release_dir)
        .arg(cache)
        .ok()?
        .stdout;
    let Some(sandbox) = Sandbox::enter(&[])? else {
        return Ok(());
    };
    std::os::unix::fs::symlink(debian_root.trim(), sandbox.path().join("base"))?;
    let Some(machine) = SystemdMachine::start(&sandbox)? else {
        return Ok(());
    };

    // The machine sees this directory as `/mnt`.
    let share = SystemdMachine::share(sandbox.path());
    Cmd::new("cp")
        .arg("-r")
        .arg(release_dir)
        .arg(share.join("release"))
        .ok()?;
    std::fs::copy(root().join("tests/functional/readme.sh"), share.join("readme.sh"))?;
    let shell = |script: &str| machine.run("sh").arg("-ec").arg(script).timeout_s(1800).ok();

    shell(ADD_REPOSITORY)?;
    let started_at = Instant::now();
    shell(INSTALL)?;
    let install_time = started_at.elapsed();
    shell("hearth up --nodes 1")?;
    println!(
        "{suite}: installed after {install_time:.0?}, first VM after {:.0?}",
        started_at.elapsed()
    );

    // `hearth up` has created the first VM, `hello`.
    machine.hearth("vm show hello").ok()?.expect_text(&["running"])?;
    let version = machine.hearth("--version").ok()?.stdout.replace("hearth ", "");
    machine.hearth("status").ok()?.expect_text(&[version.trim()])?;

    // The README's commands import an image from a URL.
    shell(SERVE_VMDK)?;
    shell("/mnt/readme.sh https://127.0.0.1:4443/disk.vmdk")?;
    if let Some(image) = cloud_image {
        std::fs::copy(image, share.join("debian.qcow2"))?;
        let script = root().join("tests/functional/release/cloud-image.sh");
        std::fs::copy(script, share.join("cloud-image.sh"))?;
        shell("/mnt/cloud-image.sh /mnt/debian.qcow2")?;
    }
    Ok(())
}
