//! Determines whether a user in a CSV file is blocked. Any status column can block the user, and an
//! unrecognised column that might be a status fails the import.

use hearth_service::clock::now_s;

use crate::ldap::validity::is_past_filetime;

/// How a column encodes the account status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StatusColumn {
    /// "Yes" means that the user may sign in.
    Enabled,
    /// "Yes" means that the user is blocked.
    Disabled,
    /// Active Directory's `userAccountControl`.
    Flags,
    /// Active Directory's `accountExpires`.
    Expiry,
    /// The time at which the user was blocked, so any value means blocked.
    BlockedAt,
}

/// `ACCOUNTDISABLE` and `LOCKOUT` in `userAccountControl`.
const BLOCKING_FLAGS: u32 = 0x02 | 0x10;
/// A longer value in an unknown column is not taken for a status.
const MAX_STATUS_BYTES: usize = 19;

// Each word list below is one string, with the words separated by spaces.

/// The normalized headers of each kind of column.
const HEADERS: [(StatusColumn, &str); 5] = [
    (
        StatusColumn::Enabled,
        "enabled active isenabled isactive accountenabled status accountstatus userstatus newstatus signinallowed aktiv",
    ),
    (
        StatusColumn::Disabled,
        "disabled suspended blocked locked inactive deactivated archived deleted isdisabled issuspended isblocked \
         islocked isdeleted accountdisabled blocksignin blockcredential signinblocked lockedout nsaccountlock gesperrt",
    ),
    (StatusColumn::Flags, "useraccountcontrol"),
    (StatusColumn::Expiry, "accountexpires"),
    (
        StatusColumn::BlockedAt,
        "softdeletiontimestamp deleteddatetime deletiontime deletedat",
    ),
];
const YES: &str = "true t yes y 1 x wahr ja vrai oui";
const NO: &str = "false f no n 0 falsch nein faux non";
/// Values that mean "blocked" in any status column. Okta's `staged` users have never been activated.
const BLOCKED_VALUES: &str = "disabled suspended inactive blocked locked lockedout deactivated deprovisioned archived deleted terminated staged banned expired ldapblocked gesperrt";
const ACTIVE_VALUES: &str =
    "active enabled allowed provisioned pendinguseraction recovery passwordreset passwordexpired aktiv";
/// Substrings that suggest that an unknown header is a status column.
const STATUS_HEADER_PARTS: &str = "lock disab enabl suspen active deactiv status expir delet archiv terminat banned prohibit cansign canlog inallowed allowlog allowsign sperr aktiv actif";
/// Substrings that show that a header describes the status of something other than the account.
const UNRELATED_HEADER_PARTS: &str =
    "password pwd sync mail changed last lockouttime marital directory msexch msrtc";
/// Substrings that name a feature with a status of its own, such as MFA or licensing.
const FEATURE_HEADER_PARTS: &str = "mfa 2sv 2fa factor licen protect gemini";

/// Lower-cases text and removes everything but letters and digits.
pub(super) fn normalize(text: &str) -> String {
    text.chars()
        .filter(|c| c.is_alphanumeric())
        .flat_map(char::to_lowercase)
        .collect()
}

fn contains_word(list: &str, word: &str) -> bool {
    list.split(' ').any(|item| item == word)
}

/// Returns whether an unknown column might be a status column, judging by its normalized header and its
/// non-empty values.
pub(super) fn is_ambiguous<'a>(header: &str, mut values: impl Iterator<Item = &'a str>) -> bool {
    let has_part = |list: &str| list.split(' ').any(|part| header.contains(part));
    if has_part(FEATURE_HEADER_PARTS) {
        return false;
    }
    let header_suggests_status = has_part(STATUS_HEADER_PARTS) && !has_part(UNRELATED_HEADER_PARTS);
    if header_suggests_status {
        // A column without values is harmless, whatever its header says.
        return values.next().is_some();
    }
    values.any(|value| value.len() <= MAX_STATUS_BYTES && contains_word(BLOCKED_VALUES, &normalize(value)))
}

/// Returns whether a header defines the meaning of its values, as in `Status (1=disabled)`.
pub(super) fn has_legend(header: &str) -> bool {
    header.contains('=') || (header.contains(':') && header.contains(['(', '[']))
}

impl StatusColumn {
    /// Returns the kind of status column that a normalized header names.
    pub(super) fn of(header: &str) -> Option<Self> {
        HEADERS
            .iter()
            .find(|(_, names)| contains_word(names, header))
            .map(|(column, _)| *column)
    }

    /// Interprets a non-empty cell. `Some(true)` blocks the user and `Some(false)` enables the user. `None`
    /// does neither: an expiry date that has not passed says nothing about the account's status.
    pub(super) fn blocks(self, text: &str) -> Result<Option<bool>, String> {
        let not_a_number = || format!("`{text:.40}` is not a whole number");
        match self {
            Self::BlockedAt => Ok(Some(true)),
            Self::Flags => {
                let flags: u32 = text.parse().map_err(|_| not_a_number())?;
                Ok(Some(flags & BLOCKING_FLAGS != 0))
            }
            Self::Expiry => {
                let expiry = text.parse().map_err(|_| not_a_number())?;
                if is_past_filetime(expiry, now_s()) {
                    Ok(Some(true))
                } else {
                    Ok(None)
                }
            }
            Self::Enabled | Self::Disabled => self.word_blocks(text).map(Some),
        }
    }

    /// Returns whether a word in an `Enabled` or `Disabled` column blocks the user.
    fn word_blocks(self, text: &str) -> Result<bool, String> {
        // A word such as "suspended" or "active" means the same in both kinds of column.
        let word = normalize(text);
        if contains_word(BLOCKED_VALUES, &word) {
            return Ok(true);
        }
        if contains_word(ACTIVE_VALUES, &word) {
            return Ok(false);
        }

        // "Yes" blocks in a `Disabled` column, and "no" blocks in an `Enabled` column.
        let lower = text.to_lowercase();
        if contains_word(YES, &lower) {
            return Ok(self == Self::Disabled);
        }
        if contains_word(NO, &lower) {
            return Ok(self == Self::Enabled);
        }
        Err(format!("`{text:.40}` is neither yes nor no"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_column_can_block() {
        for (column, text, expected) in [
            (StatusColumn::Enabled, "yes", false),
            (StatusColumn::Enabled, "no", true),
            (StatusColumn::Enabled, "Suspended", true),
            (StatusColumn::Disabled, "yes", true),
            (StatusColumn::Disabled, "no", false),
            (StatusColumn::Disabled, "Active", false),
            // 512 is a normal account. 514 adds `ACCOUNTDISABLE`, and 528 adds `LOCKOUT`.
            (StatusColumn::Flags, "512", false),
            (StatusColumn::Flags, "514", true),
            (StatusColumn::Flags, "528", true),
            (StatusColumn::BlockedAt, "2020-01-01", true),
        ] {
            assert_eq!(column.blocks(text), Ok(Some(expected)), "{column:?} {text}");
        }
    }

    #[test]
    fn an_unknown_status_is_an_error() {
        for column in [
            StatusColumn::Enabled,
            StatusColumn::Disabled,
            StatusColumn::Flags,
            StatusColumn::Expiry,
        ] {
            assert!(column.blocks("perhaps").is_err(), "{column:?}");
        }
    }

    #[test]
    fn an_unknown_column_is_ambiguous_by_its_header_or_its_values() {
        for (header, value, expected) in [
            ("employmentstatus", "a", true),
            ("remark", "Terminated", true),
            ("remark", "a", false),
            ("maritalstatus", "a", false),
            ("mfastatus", "disabled", false),
        ] {
            assert_eq!(
                is_ambiguous(header, std::iter::once(value)),
                expected,
                "{header} {value}"
            );
        }
    }
}
