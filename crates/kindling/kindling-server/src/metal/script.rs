//! Generates iPXE scripts.

use std::fmt::Write;

use kindling_client::manifest::{INITRD, KERNEL};
use kindling_client::metal::Mac;

/// Returns the script that DHCP gives to every machine, which chains to the script for the machine's MAC
/// address. If that request fails, the machine boots from its disk, so installed nodes do not depend on this
/// server.
pub(crate) fn chain(base_url: &str) -> String {
    format!("#!ipxe\nchain {base_url}/boot/${{netX/mac:hexhyp}} || exit 1\n")
}

/// Script that boots from the local disk.
///
/// Under BIOS (`pcbios`), it boots the first disk (0x80) with `sanboot`, because some BIOSes halt on `exit`.
/// Under UEFI, it exits with a failure: the firmware then tries the next boot entry, whereas after a success
/// it would open its menu.
pub(crate) const LOCAL_BOOT: &str =
    "#!ipxe\niseq ${platform} pcbios && sanboot --no-describe --drive 0x80 || exit 1\n";

/// Parameters for the installer's kernel command line. Any host can fetch them, so they must not include
/// secrets.
#[derive(Clone, Debug)]
pub(crate) struct InstallerParams<'a> {
    /// `http://ADDRESS` of the network boot server.
    pub(crate) base_url: &'a str,
    pub(crate) machine: &'a Mac,
    /// `ADDRESS:PORT` of Kindling.
    pub(crate) kindling: String,
    /// Hex SHA-256 of the CA certificate.
    pub(crate) authority: String,
    /// The current time, so that a machine whose clock was never set can validate certificates.
    pub(crate) now_s: u64,
    pub(crate) kernel_args: &'a str,
}

impl InstallerParams<'_> {
    /// Returns the script that boots the installer image.
    pub(crate) fn script(&self) -> String {
        let mut text = format!(
            "#!ipxe\nkernel {}/artifacts/{KERNEL} initrd={INITRD}",
            self.base_url
        );
        let _ = write!(
            text,
            " hearth.kindling={} hearth.authority={} hearth.machine={} hearth.time={} {}",
            self.kindling, self.authority, self.machine, self.now_s, self.kernel_args
        );
        let _ = write!(text, "\ninitrd {}/artifacts/{INITRD}\nboot\n", self.base_url);
        text
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    #[test]
    fn renders_chain_and_installer_scripts() {
        expect![[r#"
            #!ipxe
            chain http://10.0.0.1:8446/boot/${netX/mac:hexhyp} || exit 1
        "#]]
        .assert_eq(&chain("http://10.0.0.1:8446"));
        let installer = InstallerParams {
            base_url: "http://10.0.0.1:8446",
            machine: &"52:54:00:00:00:07".parse().unwrap(),
            kindling: "10.0.0.1:8445".into(),
            authority: "abcd".into(),
            now_s: 5,
            kernel_args: "console=ttyS0,115200",
        };
        expect![[r#"
            #!ipxe
            kernel http://10.0.0.1:8446/artifacts/kernel initrd=initrd hearth.kindling=10.0.0.1:8445 hearth.authority=abcd hearth.machine=52-54-00-00-00-07 hearth.time=5 console=ttyS0,115200
            initrd http://10.0.0.1:8446/artifacts/initrd
            boot
        "#]]
        .assert_eq(&installer.script());
    }
}
