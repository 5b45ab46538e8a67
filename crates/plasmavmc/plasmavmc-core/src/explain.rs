//! Errors whose message and hint are shown apart.

use std::fmt;

/// What is wrong, and what to do about it. As one text, a semicolon separates the two.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// What is wrong. It may quote the user's input.
    pub message: String,
    /// What to do.
    pub hint: Option<String>,
}

impl Explanation {
    /// An explanation without a hint.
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

/// An error that keeps its hint apart from its message.
pub trait Explain {
    /// The message and the hint.
    fn explain(&self) -> Explanation;
}

impl Explain for Explanation {
    fn explain(&self) -> Explanation {
        self.clone()
    }
}

impl Explain for hearth_text::EncodingError {
    fn explain(&self) -> Explanation {
        Explanation::new(self.to_string())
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
}
