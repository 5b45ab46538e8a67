//! Errors that provide their message and a hint separately.

use std::fmt;

use hearth_text::EncodingError;
use hearth_types::NameError;

/// An error message with an optional hint. `Display` joins the two with a semicolon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// What is wrong. It may quote the user's input.
    pub message: String,
    /// What the user can do about it.
    pub hint: Option<String>,
}

impl Explanation {
    /// Creates an explanation without a hint.
    pub fn new(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            hint: None,
        }
    }

    /// Adds the hint.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Puts `prefix` and a space before the message.
    #[must_use]
    pub fn prefixed(mut self, prefix: &str) -> Self {
        self.message = format!("{prefix} {}", self.message);
        self
    }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.hint {
            Some(hint) => write!(f, "{}; {hint}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

/// An error that can provide its message and hint separately.
pub trait Explain {
    fn explain(&self) -> Explanation;
}

impl Explain for Explanation {
    fn explain(&self) -> Explanation {
        self.clone()
    }
}

impl Explain for EncodingError {
    fn explain(&self) -> Explanation {
        match self {
            Self::NotUtf8 { line } => {
                Explanation::new(format!("line {line} is not valid UTF-8")).hint("save the file as UTF-8")
            }
            Self::Utf16 { .. } => Explanation::new("it is damaged UTF-16").hint("save the file as UTF-8"),
            Self::Format(format) => Explanation::new(format!("it is {format}, not plain text"))
                .hint("save its content as a UTF-8 text file"),
        }
    }
}

impl Explain for NameError {
    fn explain(&self) -> Explanation {
        match self {
            Self::Empty => Explanation::new("a name must not be empty").hint("use 1 to 63 of a-z, 0-9 and -"),
            Self::TooLong(length) => Explanation::new(format!("the name is {length} characters long"))
                .hint("use at most 63, because it becomes a DNS label"),
            Self::Character { name, character } => {
                Explanation::new(format!("the name `{name}` has the character `{character}`"))
                    .hint("use a-z, 0-9 and -")
            }
            Self::Start(_) | Self::End(_) => Explanation::new(self.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NetworkMode;

    #[test]
    fn a_semicolon_in_the_input_stays_in_the_message() {
        let error = "a; b".parse::<NetworkMode>().unwrap_err();
        let expected =
            Explanation::new("unknown network mode `a; b`").hint("use `routed` or `user`, or omit it");
        assert_eq!(error.explain(), expected);
    }

    fn assert_has_hint(error: &(impl Explain + fmt::Display)) {
        let explanation = error.explain();
        assert!(explanation.hint.is_some(), "{error}");
        assert_eq!(explanation.to_string(), error.to_string());
    }

    #[test]
    fn errors_of_other_crates_keep_their_text_and_have_a_hint() {
        for name in ["", "we_b", &"a".repeat(64)] {
            assert_has_hint(&name.parse::<hearth_types::Name>().unwrap_err());
        }
        assert_has_hint(&EncodingError::NotUtf8 { line: 2 });
        assert_has_hint(&EncodingError::Utf16 { line: 2 });
        assert_has_hint(&EncodingError::Format("gzip data"));
    }
}
