//! HMAC with the hash functions that TSIG uses. MD5 comes from a separate crate because AWS-LC lacks it and
//! many DHCP servers still default to it.

use aws_lc_rs::hmac as lc;
use hmac::{Hmac, KeyInit, Mac as _};
use md5::Md5;

use super::Algorithm;

/// An HMAC computation in progress. Clone an unused instance for each message.
#[derive(Clone)]
pub(super) enum Mac {
    Md5(Box<Hmac<Md5>>),
    Sha(Box<lc::Context>),
}

impl std::fmt::Debug for Mac {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Mac(..)")
    }
}

impl Mac {
    pub(super) fn new(algorithm: Algorithm, secret: &[u8]) -> Self {
        let algorithm = match algorithm {
            Algorithm::Md5 => {
                #[expect(clippy::expect_used, reason = "HMAC takes keys of any length")]
                let mac = Hmac::new_from_slice(secret).expect("any length is valid");
                return Self::Md5(Box::new(mac));
            }
            Algorithm::Sha1 => lc::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
            Algorithm::Sha224 => lc::HMAC_SHA224,
            Algorithm::Sha256 => lc::HMAC_SHA256,
            Algorithm::Sha384 => lc::HMAC_SHA384,
            Algorithm::Sha512 => lc::HMAC_SHA512,
        };
        Self::Sha(Box::new(lc::Context::with_key(&lc::Key::new(algorithm, secret))))
    }

    pub(super) fn update(&mut self, data: &[u8]) {
        match self {
            Self::Md5(mac) => mac.update(data),
            Self::Sha(context) => context.update(data),
        }
    }

    pub(super) fn sign(self) -> Vec<u8> {
        match self {
            Self::Md5(mac) => mac.finalize().into_bytes().to_vec(),
            Self::Sha(context) => context.sign().as_ref().to_vec(),
        }
    }
}
