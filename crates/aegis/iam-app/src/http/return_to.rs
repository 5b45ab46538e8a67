//! The page that a browser returns to after signing in.

use iam_authn::device::normalise;

/// A redirect target after sign-in. It can only be one of Aegis's own pages or the console, which prevents
/// open redirects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReturnTo {
    /// The authorization endpoint, with an OAuth client's query.
    Authorize(String),
    /// The device page, with the user code if there is one.
    Device(Option<String>),
    /// The user's account page.
    Account,
    /// A path of the web console.
    Console(String),
}

const AUTHORIZE: &str = "/oauth2/authorize?";
const DEVICE: &str = "/device";
const ACCOUNT: &str = "/account";
pub const CONSOLE: &str = "/console/";
const MAX_CONSOLE_PATH: usize = 1024;

impl ReturnTo {
    pub fn to_path(&self) -> String {
        match self {
            Self::Authorize(query) => format!("{AUTHORIZE}{query}"),
            Self::Account => ACCOUNT.to_owned(),
            Self::Console(path) => path.clone(),
            Self::Device(None) => DEVICE.to_owned(),
            Self::Device(Some(code)) => format!("{DEVICE}?user_code={code}"),
        }
    }

    /// Returns `None` if `text` is not an allowed page. A malformed console path falls back to the console's
    /// start page, and a malformed user code is dropped.
    pub fn parse(text: &str) -> Option<Self> {
        if let Some(query) = text.strip_prefix(AUTHORIZE) {
            return Some(Self::Authorize(query.to_owned()));
        }
        if text == ACCOUNT {
            return Some(Self::Account);
        }
        if text.starts_with(CONSOLE) {
            let is_valid = text.len() <= MAX_CONSOLE_PATH && text.bytes().all(|byte| byte.is_ascii_graphic());
            let path = if is_valid { text } else { CONSOLE };
            return Some(Self::Console(path.to_owned()));
        }
        let rest = text.strip_prefix(DEVICE)?;
        let user_code = rest.strip_prefix("?user_code=").and_then(normalise);
        Some(Self::Device(user_code))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_local_pages_are_accepted_as_targets() {
        for path in [
            "/oauth2/authorize?client_id=a&x=%2F%2Fevil",
            "/device",
            "/device?user_code=BCDF-GHJK",
            "/account",
            "/console/projects/default/vms?tab=x",
        ] {
            assert_eq!(ReturnTo::parse(path).unwrap().to_path(), path);
        }
        let too_long = format!("{CONSOLE}{}", "a".repeat(MAX_CONSOLE_PATH));
        assert_eq!(ReturnTo::parse(&too_long).unwrap().to_path(), CONSOLE);
        assert_eq!(ReturnTo::parse("/console/\r\nx").unwrap().to_path(), CONSOLE);
        assert_eq!(
            ReturnTo::parse("/device//evil.test").unwrap().to_path(),
            "/device"
        );
        assert_eq!(
            ReturnTo::parse("/device?user_code=\r\nx").unwrap().to_path(),
            "/device"
        );
        for other in [
            "",
            "https://evil.test",
            "//evil.test",
            "/\\evil.test",
            "/oauth2/authorize",
            "/v1/users",
        ] {
            assert_eq!(ReturnTo::parse(other), None, "{other}");
        }
    }
}
