//! Determines whether a user in a CSV file is blocked. Any status column can block the user, and an
//! unrecognised column that might be a status fails the import.

use hearth_service::clock::now_s;

use crate::ldap::validity::is_past_filetime;

/// How a column encodes the account status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StatusColumn {
    Enabled,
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

/// The normalized headers of each kind of column. Like the lists below, they are separated by spaces.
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

/// Returns whether an unknown column might be a status column, judging by its header and values.
pub(super) fn is_ambiguous<'a>(header: &str, mut values: impl Iterator<Item = &'a str>) -> bool {
    let has_part = |list: &str| list.split(' ').any(|part| header.contains(part));
    let is_suspect = has_part(STATUS_HEADER_PARTS) && !has_part(UNRELATED_HEADER_PARTS);
    let means_blocked =
        |value: &str| value.len() <= MAX_STATUS_BYTES && contains_word(BLOCKED_VALUES, &normalize(value));
    if has_part(FEATURE_HEADER_PARTS) {
        return false;
    }
    // A column without values is harmless, whatever its header says.
    values.any(|value| is_suspect || means_blocked(value))
}

/// Returns whether a header defines the meaning of its values, as in `Status (1=disabled)`.
pub(super) fn has_legend(header: &str) -> bool {
    header.contains('=') || (header.contains(':') && header.contains(['(', '[']))
}

impl StatusColumn {
    pub(super) fn of(header: &str) -> Option<Self> {
        HEADERS
            .iter()
            .find(|(_, names)| contains_word(names, header))
            .map(|(column, _)| *column)
    }

    /// Returns whether the value blocks the user, or `None` if it neither blocks nor enables them.
    pub(super) fn blocks(self, text: &str) -> Result<Option<bool>, String> {
        let not_a_number = || format!("`{text:.40}` is not a whole number");
        let lower = text.to_lowercase();
        let word = normalize(text);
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
            _ if contains_word(BLOCKED_VALUES, &word) => Ok(Some(true)),
            _ if contains_word(ACTIVE_VALUES, &word) => Ok(Some(false)),
            // "Yes" blocks in a `Disabled` column, and "no" blocks in an `Enabled` column.
            _ if contains_word(YES, &lower) => Ok(Some(self == Self::Disabled)),
            _ if contains_word(NO, &lower) => Ok(Some(self == Self::Enabled)),
            _ => Err(format!("`{text:.40}` is neither yes nor no")),
        }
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
