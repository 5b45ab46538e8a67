//! Encrypts BMC passwords for storage.

use hearth_seal::{Sealer, hmac_sha256};

pub(super) struct PasswordSealer(Sealer);

/// Derives a key from one of the cluster's encryption keys. The derived key is used only for BMC passwords.
fn derive(seal_key: &[u8]) -> Sealer {
    Sealer::new(hmac_sha256(seal_key, b"kindling bmc passwords"))
}

impl PasswordSealer {
    pub(super) fn new(sealer: Sealer) -> Self {
        Self(sealer)
    }

    /// Encrypts `password` with the current key. The same `context` is needed to decrypt it.
    pub(super) fn seal(&self, context: &str, password: &str) -> Option<String> {
        derive(self.0.keyring().current())
            .seal(context.as_bytes(), password.as_bytes())
            .map(hex::encode)
    }

    /// Decrypts a password, trying every key of the keyring.
    pub(super) fn open(&self, context: &str, sealed: &str) -> Option<String> {
        let sealed = hex::decode(sealed).ok()?;
        let opened = self
            .0
            .keyring()
            .keys()
            .find_map(|key| derive(key).open(context.as_bytes(), &sealed));
        String::from_utf8(opened?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decrypts_passwords_in_the_released_format() {
        let sealer = PasswordSealer::new(Sealer::new([7; 32]));
        // The password `secret` with the context `a`, in the format that released builds have stored.
        let released = "000102030405060708090a0b1531128886572d9552704f458d6e414656b0fa7b2e8b";
        for sealed in [released, &sealer.seal("a", "secret").unwrap()] {
            assert_eq!(sealer.open("a", sealed).unwrap(), "secret");
            assert_eq!(sealer.open("b", sealed), None);
        }
    }
}
