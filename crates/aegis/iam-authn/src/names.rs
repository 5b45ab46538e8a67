//! Validation, case folding and confusable detection for user and group names (Unicode TS #39).
//!
//! A name is nearly free text, such as `Jane.Doe@example.org`. Policies and the API refer to a principal by
//! its *label*, a DNS label that is derived from the name; see [`label`].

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

/// Visible punctuation and symbols outside ASCII: dashes, quotation marks, currencies, arrows and
/// pictographs.
const fn is_symbol(c: char) -> bool {
    matches!(
        c,
        // Latin-1 punctuation, without the invisible soft hyphen U+00AD.
        '\u{a1}'..='\u{ac}' | '\u{ae}'..='\u{bf}'
        // Dashes and quotation marks.
        | '\u{2010}'..='\u{2027}'
        // Currencies.
        | '\u{20a0}'..='\u{20bf}'
        // Arrows.
        | '\u{2190}'..='\u{21ff}'
        // CJK punctuation and brackets.
        | '\u{3001}'..='\u{3003}' | '\u{3008}'..='\u{3011}'
        // Pictographs and emoji.
        | '\u{2600}'..='\u{27bf}' | '\u{1f300}'..='\u{1f6ff}' | '\u{1f900}'..='\u{1faff}'
    )
}

/// Validates a new name and returns its stored form: NFKC with the case preserved and surplus spaces removed.
pub fn validate(text: &str, kind: NameKind) -> Result<String, NameError> {
    if text.len() > MAX_INPUT_LENGTH {
        return Err(NameError::TooLong);
    }
    let normalized: String = text.trim().nfkc().map(normalize_apostrophe).collect();
    let words: Vec<&str> = normalized.split(' ').filter(|word| !word.is_empty()).collect();
    let name = words.join(" ");
    if name.len() > MAX_LENGTH {
        return Err(NameError::TooLong);
    }

    let punctuation = kind.punctuation();
    let is_separator = |c: char| punctuation.contains(c) || is_symbol(c);
    // Outside ASCII, allow what TS #39 allows in identifiers. That excludes invisible and obsolete
    // characters.
    let is_allowed =
        |c: char| c.is_ascii_alphanumeric() || is_separator(c) || (!c.is_ascii() && c.identifier_allowed());
    if let Some(forbidden) = name.chars().find(|c| !is_allowed(*c)) {
        return Err(NameError::Character(forbidden, punctuation));
    }
    if !name.chars().any(char::is_alphanumeric) {
        return Err(NameError::Empty);
    }

    // The level "highly restrictive" allows one script per word, or Latin with Chinese, Japanese or Korean.
    let mixes_scripts = |word: &&str| !word.check_restriction_level(RestrictionLevel::HighlyRestrictive);
    match name.split(is_separator).find(mixes_scripts) {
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
        // The standard folds twice, because compatibility decomposition can produce new capital letters.
        let folded = chars.nfd().default_case_fold().nfkd().default_case_fold().nfkc();
        Self(folded.collect())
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
/// In general, two names are confusable if they have the same *skeleton*: the text in which every character
/// is replaced by the prototype of its look-alikes. For two ASCII names that would be too strict, because it
/// equates the ordinary names `amie` and `arnie`. There, only `I`, `l` and `|` count as look-alikes.
#[must_use]
pub fn confusable(first: &str, second: &str) -> bool {
    if first.is_ascii() && second.is_ascii() {
        return first.replace(['I', '|'], "l") == second.replace(['I', '|'], "l");
    }
    let have_same_skeleton = |first: &str, second: &str| skeleton(first).eq(skeleton(second));
    have_same_skeleton(first, second)
        || have_same_skeleton(FoldedName::new(first).as_str(), FoldedName::new(second).as_str())
}

/// Returns index keys for a name. Any two [`confusable`] names share at least one key.
#[must_use]
pub fn skeletons(name: &str) -> [String; 2] {
    [name, FoldedName::new(name).as_str()].map(|form| skeleton(form).collect())
}

/// Returns the label of the OAuth client that has this `client_id`. An ID that is a DNS label is its own
/// label. Any other ID is reduced to its ASCII words, with a suffix from its hash.
///
/// Returns `None` unless the ID is 1 to 255 printable ASCII characters (RFC 6749 appendix A.1).
#[must_use]
pub fn client_label(client_id: &str) -> Option<Name> {
    let is_printable_ascii = client_id.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    if !(1..=255).contains(&client_id.len()) || !is_printable_ascii {
        return None;
    }
    if let Ok(label) = client_id.parse::<Name>() {
        return Some(label);
    }
    let digest = Sha256::digest(client_id);
    let suffix = u32::from_be_bytes(*digest.first_chunk()?);
    slug(&FoldedName::new(client_id), suffix.into()).ok()
}

/// Returns the DNS label that represents a name in policies and in the API's `name` field. A name that is not
/// a valid label gets a suffix from its ID, so that `jane.doe` does not occupy the label `jane-doe`.
///
/// # Errors
/// Never fails for a name returned by [`validate`].
pub fn label(name: &str, id: PrincipalId) -> Result<Name, hearth_types::NameError> {
    let folded = FoldedName::new(name);
    if let Ok(label) = folded.as_str().parse::<Name>() {
        return Ok(label);
    }
    let last_32_bits_of_id = id.as_uuid().as_u128() & 0xffff_ffff;
    slug(&folded, last_32_bits_of_id)
}

/// Builds a DNS label from the ASCII words of `folded` and a hexadecimal suffix.
fn slug(folded: &FoldedName, suffix: u128) -> Result<Name, hearth_types::NameError> {
    // Decomposition separates accents from their letters, so that `ö` leaves an `o`.
    let ascii: String = folded
        .as_str()
        .nfd()
        .filter(char::is_ascii)
        .take(MAX_SLUG_LENGTH)
        .collect();
    let words = ascii.split(|c: char| !c.is_ascii_alphanumeric());
    let mut words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    // A label must start with a letter.
    let starts_with_letter = words
        .first()
        .is_some_and(|word| word.starts_with(|c: char| c.is_ascii_lowercase()));
    if !starts_with_letter {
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
