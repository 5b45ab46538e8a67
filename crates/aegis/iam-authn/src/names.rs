//! Validation, case folding and confusable detection for user and group names (Unicode TS #39).

use caseless::Caseless as _;
use hearth_types::{Name, PrincipalId};
use sha2::{Digest as _, Sha256};
use unicode_normalization::UnicodeNormalization as _;
use unicode_security::{
    GeneralSecurityProfile as _, RestrictionLevel, RestrictionLevelDetection as _, skeleton,
};

/// Maximum length of a name in bytes, the same as for an email address.
pub const MAX_LENGTH: usize = 254;
/// Maximum length before normalization, which can shorten a name.
const MAX_INPUT_LENGTH: usize = 4 * MAX_LENGTH;
/// Maximum length of the part of a DNS label that is derived from the name.
const MAX_SLUG_LENGTH: usize = 40;

/// The kind of principal that a name belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameKind {
    User,
    Group,
}

impl NameKind {
    /// Returns the allowed punctuation. Usernames exclude `/` so that they cannot be mistaken for a subject
    /// such as `group/NAME`.
    const fn punctuation(self) -> &'static str {
        match self {
            Self::User => ".-_@+'$#&(),:!%^~{}=|\\ ",
            Self::Group => ".-_@+'$#&(),:!%^~{}=|\\ /[]*?;<>\"",
        }
    }
}

/// The reason why a name is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name is empty or consists only of punctuation.
    #[error("the name must contain a letter or a digit")]
    Empty,
    /// The name is longer than [`MAX_LENGTH`].
    #[error("the name is longer than {MAX_LENGTH} bytes")]
    TooLong,
    /// The name contains a forbidden character. The fields are that character and the allowed punctuation.
    #[error("the name contains {0:?} (U+{code:04X}); use letters, digits and any of `{1}`", code = u32::from(*.0))]
    Character(char, &'static str),
    /// One word mixes scripts, such as Latin and Cyrillic.
    #[error("`{0}` mixes alphabets and could be mistaken for another name; use one alphabet per word")]
    MixedScripts(String),
}

/// Replaces U+2019, which keyboards and word processors substitute for an apostrophe, with the ASCII
/// character.
fn normalize_apostrophe(c: char) -> char {
    if c == '\u{2019}' { '\'' } else { c }
}

/// Visible punctuation and symbols outside ASCII: dashes, quotation marks, currencies, arrows and pictographs.
const fn is_symbol(c: char) -> bool {
    matches!(c, '\u{a1}'..='\u{ac}' | '\u{ae}'..='\u{bf}' | '\u{2010}'..='\u{2027}' | '\u{20a0}'..='\u{20bf}'
        | '\u{2190}'..='\u{21ff}' | '\u{2600}'..='\u{27bf}' | '\u{3001}'..='\u{3003}' | '\u{3008}'..='\u{3011}'
        | '\u{1f300}'..='\u{1f6ff}' | '\u{1f900}'..='\u{1faff}')
}

/// Validates a new name and returns its stored form: NFKC with the case preserved and surplus spaces removed.
pub fn validate(text: &str, kind: NameKind) -> Result<String, NameError> {
    if text.len() > MAX_INPUT_LENGTH {
        return Err(NameError::TooLong);
    }
    let normalized: String = text.trim().nfkc().map(normalize_apostrophe).collect();
    let words = normalized.split(' ').filter(|word| !word.is_empty());
    let name = Vec::from_iter(words).join(" ");
    if name.len() > MAX_LENGTH {
        return Err(NameError::TooLong);
    }
    let punctuation = kind.punctuation();
    let is_separator = |c: char| punctuation.contains(c) || is_symbol(c);
    let is_allowed =
        |c: char| c.is_ascii_alphanumeric() || is_separator(c) || !c.is_ascii() && c.identifier_allowed();
    if let Some(forbidden) = name.chars().find(|c| !is_allowed(*c)) {
        return Err(NameError::Character(forbidden, punctuation));
    }
    if !name.chars().any(char::is_alphanumeric) {
        return Err(NameError::Empty);
    }
    let is_mixed = |word: &&str| !word.check_restriction_level(RestrictionLevel::HighlyRestrictive);
    match name.split(is_separator).find(is_mixed) {
        Some(word) => Err(NameError::MixedScripts(word.to_owned())),
        None => Ok(name),
    }
}

/// A name normalized for comparison regardless of case and Unicode form (the compatibility caseless match of
/// Unicode section 3.13).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FoldedName(String);

impl FoldedName {
    /// Folds arbitrary text. Text that is far too long to be a name is truncated first.
    #[must_use]
    pub fn new(text: &str) -> Self {
        let chars = text
            .trim()
            .chars()
            .take(MAX_INPUT_LENGTH)
            .map(normalize_apostrophe);
        Self(
            chars
                .nfd()
                .default_case_fold()
                .nfkd()
                .default_case_fold()
                .nfkc()
                .collect(),
        )
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether `stored` folds to this name.
    #[must_use]
    pub fn matches(&self, stored: &str) -> bool {
        if stored.is_ascii() {
            self.0.eq_ignore_ascii_case(stored)
        } else {
            *self == Self::new(stored)
        }
    }
}

/// Returns whether a reader could mistake one name for the other.
///
/// For two ASCII names, only `I`, `l` and `|` are treated as confusable, because `amie` and `arnie` are both
/// ordinary names.
#[must_use]
pub fn confusable(first: &str, second: &str) -> bool {
    let are_alike = |first: &str, second: &str| skeleton(first).eq(skeleton(second));
    if first.is_ascii() && second.is_ascii() {
        return first.replace(['I', '|'], "l") == second.replace(['I', '|'], "l");
    }
    are_alike(first, second) || are_alike(FoldedName::new(first).as_str(), FoldedName::new(second).as_str())
}

/// Returns index keys for a name. Any two [`confusable`] names share at least one key.
#[must_use]
pub fn skeletons(name: &str) -> [String; 2] {
    [name, FoldedName::new(name).as_str()].map(|form| skeleton(form).collect())
}

/// The name of the OAuth client that has this `client_id`: the ID itself if it is a DNS label, otherwise one derived from it.
/// `None` unless the ID is 1 to 255 printable ASCII characters (RFC 6749 appendix A.1).
#[must_use]
pub fn client_label(client_id: &str) -> Option<Name> {
    if !(1..=255).contains(&client_id.len()) || !client_id.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        return None;
    }
    client_id.parse().ok().or_else(|| {
        let suffix = u32::from_be_bytes(*Sha256::digest(client_id).first_chunk()?);
        slug(&FoldedName::new(client_id), suffix.into()).ok()
    })
}

/// Returns the DNS label that represents a name in policies and in the API's `name` field. A name that is not
/// a valid label gets a suffix from its ID, so that `jane.doe` does not occupy the label `jane-doe`.
///
/// # Errors
/// Never fails for a name returned by [`validate`].
pub fn label(name: &str, id: PrincipalId) -> Result<Name, hearth_types::NameError> {
    let folded = FoldedName::new(name);
    folded
        .0
        .parse()
        .or_else(|_| slug(&folded, id.as_uuid().as_u128() & 0xffff_ffff))
}

/// Builds a DNS label from the ASCII words of `folded` and a hexadecimal suffix.
fn slug(folded: &FoldedName, suffix: u128) -> Result<Name, hearth_types::NameError> {
    let ascii: String = folded
        .0
        .nfd()
        .filter(char::is_ascii)
        .take(MAX_SLUG_LENGTH)
        .collect();
    let words = ascii.split(|c: char| !c.is_ascii_alphanumeric());
    let mut words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    // A label must start with a letter.
    if !words
        .first()
        .is_some_and(|word| word.starts_with(|c: char| c.is_ascii_lowercase()))
    {
        words.insert(0, "id");
    }
    format!("{}-{suffix:08x}", words.join("-")).parse()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn real_names_are_valid_and_get_a_label() {
        let id = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d".parse().unwrap();
        for (name, expected) in [
            ("ada", "ada"),
            ("Ada", "ada"),
            ("Jane.Doe@example.org", "jane-doe-example-org-0a4b1c2d"),
            ("j_doe", "j-doe-0a4b1c2d"),
            ("front desk", "front-desk-0a4b1c2d"),
            ("jörg.müller", "jorg-muller-0a4b1c2d"),
            ("o'brien", "o-brien-0a4b1c2d"),
            ("a+b@example.org", "a-b-example-org-0a4b1c2d"),
            ("1042", "id-1042-0a4b1c2d"),
            ("田中", "id-0a4b1c2d"),
            ("иван@example.org", "example-org-0a4b1c2d"),
            ("x_corp.com#EXT#@t.example", "x-corp-com-ext-t-example-0a4b1c2d"),
        ] {
            assert_eq!(validate(name, NameKind::User).as_deref(), Ok(name));
            assert_eq!(label(name, id).unwrap().as_str(), expected);
        }
        assert_eq!(
            validate(" Site  Admins ", NameKind::Group).unwrap(),
            "Site Admins"
        );
        assert!(label(&"x".repeat(MAX_LENGTH), id).is_ok());
    }

    #[test]
    fn invisible_and_mixed_names_are_refused() {
        for name in [
            "",
            "..",
            "a/b",
            "a\nb",
            // A zero-width space, and a right-to-left override.
            "ad\u{200b}min",
            "\u{202e}nimda",
            "<b>",
            // A Cyrillic "a" in a Latin word.
            "\u{430}dmin",
        ] {
            assert!(validate(name, NameKind::User).is_err(), "{name:?}");
        }
        assert_eq!(
            validate(&"x".repeat(255), NameKind::User),
            Err(NameError::TooLong)
        );
    }

    #[test]
    fn matching_ignores_case_and_unicode_form() {
        for (typed, stored) in [
            ("Ada ", "ada"),
            ("JO\u{308}RG", "jörg"),
            ("\u{ff41}da", "Ada"),
            ("O\u{2019}Brien", "o'brien"),
            ("STRASSE", "straße"),
        ] {
            assert!(FoldedName::new(typed).matches(stored), "{typed}");
        }
        assert!(!FoldedName::new("jorg").matches("jörg"));
    }

    #[test]
    fn confusable_names_are_detected() {
        for (first, second) in [
            // Cyrillic letters that look like "ace" and "Ace".
            ("\u{430}\u{441}\u{435}", "ace"),
            ("\u{410}\u{441}\u{435}", "ace"),
            // A capital "i" for the "l".
            ("pauI", "paul"),
        ] {
            assert!(confusable(first, second), "{first}");
            assert!(skeletons(first).iter().any(|key| skeletons(second).contains(key)));
        }
        for (first, second) in [
            ("amie", "arnie"),
            ("amie@example.org", "arnie@example.org"),
            ("jörg", "jorg"),
            ("Ian", "Lan"),
        ] {
            assert!(!confusable(first, second), "{first}");
        }
    }
}
