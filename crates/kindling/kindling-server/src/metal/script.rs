//! What iPXE is told, as its scripts.

use std::fmt::Write;

use kindling_client::manifest::{INITRD, KERNEL};
use kindling_client::metal::Mac;

/// What DHCP points every machine to: it asks for the script of its own. A machine that gets none starts from its disk, so
/// that nobody who is installed needs this server.
pub(crate) fn chain(base: &str) -> String {
    format!("#!ipxe\nchain {base}/boot/${{netX/mac:hexhyp}} || exit 1\n")
}

/// The next thing in the machine's own order of starting: its disk. BIOSes are known that stop at `exit`; UEFI goes on only after
/// a failure, and opens its menu after a success.
pub(crate) const LOCAL: &str =
    "#!ipxe\niseq ${platform} pcbios && sanboot --no-describe --drive 0x80 || exit 1\n";

/// What the installer finds on its kernel's command line. Anybody can read it there: none of it is a secret.
#[derive(Clone, Debug)]
pub(crate) struct Installer<'a> {
    /// `http://ADDRESS` of this listener.
    pub(crate) base: &'a str,
    pub(crate) machine: &'a Mac,
    /// `ADDRESS:PORT` of Kindling.
    pub(crate) kindling: String,
    /// SHA-256 of the authority's certificate, in hex.
    pub(crate) authority: String,
    /// Certificates are of no use to a machine whose clock has never been set.
    pub(crate) now_s: u64,
    pub(crate) kernel_args: &'a str,
}

impl Installer<'_> {
    /// Starts the image with the installer.
    pub(crate) fn script(&self) -> String {
        let mut text = format!("#!ipxe\nkernel {}/artifacts/{KERNEL} initrd={INITRD}", self.base);
        let _ = write!(
            text,
            " hearth.kindling={} hearth.authority={} hearth.machine={} hearth.time={} {}",
            self.kindling, self.authority, self.machine, self.now_s, self.kernel_args
        );
        let _ = write!(text, "\ninitrd {}/artifacts/{INITRD}\nboot\n", self.base);
        text
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    #[test]
    fn scripts() {
        expect![[r#"
            #!ipxe
            chain http://10.0.0.1:8446/boot/${netX/mac:hexhyp} || exit 1
        "#]]
        .assert_eq(&chain("http://10.0.0.1:8446"));
        let installer = Installer {
            base: "http://10.0.0.1:8446",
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
