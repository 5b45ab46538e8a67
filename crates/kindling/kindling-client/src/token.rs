//! The join token, which admits one machine to the cluster. Its text form is `NODE.SECRET.HASH`.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hearth_types::Name;
use sha2::{Digest, Sha256};

const SECRET_BYTES: usize = 16;

/// A join token: the new node's name, the secret that authorizes the join, and the hash of the CA that the
/// machine must trust.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// The name under which the machine joins.
    pub node: Name,
    /// 128 random bits in base64.
    pub secret: String,
    /// SHA-256 of the CA certificate (DER).
    pub authority: [u8; 32],
}

/// The error for a string that is not a valid join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid join token; copy the whole line that `hearth node token create` printed")]
pub struct TokenError;

impl Token {
    /// Creates a token from a random secret and the cluster's CA certificate (DER).
    #[must_use]
    pub fn new(node: Name, secret: [u8; SECRET_BYTES], authority: &[u8]) -> Self {
        Self {
            node,
            secret: URL_SAFE_NO_PAD.encode(secret),
            authority: Sha256::digest(authority).into(),
        }
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let authority = URL_SAFE_NO_PAD.encode(self.authority);
        write!(f, "{}.{}.{authority}", self.node, self.secret)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token")
            .field("node", &self.node)
            .finish_non_exhaustive()
    }
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let parts: Vec<&str> = text.trim().split('.').collect();
        let [node, secret, authority] = parts.as_slice() else {
            return Err(TokenError);
        };
        let decode = |text: &str| URL_SAFE_NO_PAD.decode(text).map_err(|_| TokenError);
        if decode(secret)?.len() != SECRET_BYTES {
            return Err(TokenError);
        }
        Ok(Self {
            node: node.parse().map_err(|_| TokenError)?,
            secret: (*secret).to_owned(),
            authority: decode(authority)?.try_into().map_err(|_| TokenError)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_one_short_line_and_round_trips() {
        let token = Token::new("node02".parse().unwrap(), [7; 16], b"authority");
        let line = token.to_string();
        assert_eq!(line.parse(), Ok(token.clone()));
        assert_eq!(format!(" {line}\n").parse(), Ok(token.clone()));
        assert!(line.len() < 80 && !line.contains(char::is_whitespace), "{line}");
        assert!(!format!("{token:?}").contains(&token.secret));
        let truncated = line.get(..line.len() - 1).unwrap();
        for bad in [
            "",
            "node02",
            "node02.x.y",
            truncated,
            &format!("{line}.x"),
            &line.replace("node02", "../a"),
        ] {
            assert_eq!(bad.parse::<Token>(), Err(TokenError), "{bad}");
        }
    }
}
