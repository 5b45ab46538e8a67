//! The installer's settings, which Kindling's iPXE script puts on the kernel command line.

use anyhow::{Context, Result};
use kindling_client::metal::Mac;

/// The `hearth.*` kernel arguments. None of them is secret.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Settings {
    /// `ADDRESS:PORT` of the Kindling server.
    pub(crate) kindling: String,
    /// SHA-256 of the cluster's CA certificate.
    pub(crate) ca_sha256: [u8; 32],
    /// MAC address of the interface that this machine booted from.
    pub(crate) machine: Mac,
}

impl Settings {
    pub(crate) fn parse(command_line: &str) -> Result<Self> {
        let value = |name: &str| {
            let argument = command_line
                .split_whitespace()
                .find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
            argument.with_context(|| {
                format!("`{name}=` is missing from the kernel command line; boot with Kindling's iPXE script")
            })
        };
        let mut ca_sha256 = [0; 32];
        hex::decode_to_slice(value("hearth.authority")?, &mut ca_sha256)
            .context("`hearth.authority` is not a SHA-256 in hex")?;
        Ok(Self {
            kindling: value("hearth.kindling")?.to_owned(),
            ca_sha256,
            machine: value("hearth.machine")?.parse()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_kernel_command_line() {
        let hash = "ab".repeat(32);
        let text = format!(
            "initrd=initrd hearth.kindling=10.0.0.1:8445 hearth.authority={hash} hearth.machine=52-54-00-00-00-07 quiet\n"
        );
        let expected = Settings {
            kindling: "10.0.0.1:8445".into(),
            ca_sha256: [0xab; 32],
            machine: "525400000007".parse().unwrap(),
        };
        assert_eq!(Settings::parse(&text).unwrap(), expected);

        // A short hash, a missing argument and a short MAC address are each rejected.
        for (from, to) in [(hash.as_str(), "ab"), ("hearth.machine", "x"), ("52-54-00", "52")] {
            assert!(Settings::parse(&text.replace(from, to)).is_err(), "{from}");
        }
    }
}
