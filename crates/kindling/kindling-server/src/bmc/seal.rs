//! BMC passwords at rest.

use hearth_seal::{Sealer, hmac_sha256};

pub(super) struct PasswordSealer(Sealer);

impl PasswordSealer {
    pub(super) fn new(seal_key: &[u8]) -> Self {
        Self(Sealer::new(hmac_sha256(seal_key, b"kindling bmc passwords")))
    }

    pub(super) fn seal(&self, context: &str, password: &str) -> Option<String> {
        Some(hex::encode(self.0.seal(context.as_bytes(), password.as_bytes())?))
    }

    pub(super) fn open(&self, context: &str, sealed: &str) -> Option<String> {
        String::from_utf8(self.0.open(context.as_bytes(), &hex::decode(sealed).ok()?)?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opens_the_released_layout() {
        let sealer = PasswordSealer::new(&[7; 32]);
        let released = "000102030405060708090a0b1531128886572d9552704f458d6e414656b0fa7b2e8b";
        for sealed in [released, &sealer.seal("a", "secret").unwrap()] {
            assert_eq!(sealer.open("a", sealed).unwrap(), "secret");
            assert_eq!(sealer.open("b", sealed), None);
        }
    }
}
