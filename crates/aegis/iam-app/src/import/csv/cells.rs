//! Parses the cell values in other identity providers' CSV exports: passwords, group lists and object
//! classes.

use super::status::normalize;
use crate::import::writer::Password;
use crate::password_hash::{PasswordHash, looks_like_hash};

/// Returns whether a password cell holds only a mask. Google writes asterisks, and Django writes `!` followed
/// by 40 random characters for a user without a password.
pub(super) fn is_masked(text: &str) -> bool {
    let is_django_marker = text
        .strip_prefix('!')
        .is_some_and(|rest| rest.len() == 40 && rest.chars().all(|c| c.is_ascii_alphanumeric()));
    let has_only_mask_characters = text.chars().all(|c| "*!•●".contains(c));
    let is_placeholder_word = ["redacted", "hidden", "encrypted"].contains(&normalize(text).as_str());
    has_only_mask_characters || is_django_marker || is_placeholder_word
}

/// Returns whether a cell looks like a password hash. A locked account's hash has a leading `!`.
pub(super) fn is_hash(text: &str) -> bool {
    !is_masked(text) && looks_like_hash(text.trim_start_matches('!'))
}

pub(super) fn parse_hash(text: &str) -> Result<Password, String> {
    match PasswordHash::parse(text) {
        Ok(hash) => Ok(Password::Hash(hash.to_string())),
        Err(error) => Err(format!(
            "{error}: empty the cell, or name a column without hashes `plain password`"
        )),
    }
}

/// Decodes the form `X'4ac3b6'`, in which Microsoft's `csvde` tool writes non-ASCII text. Any other text is
/// returned unchanged.
pub(super) fn unhex(text: &str) -> String {
    decode_hex_literal(text).unwrap_or_else(|| text.to_owned())
}

fn decode_hex_literal(text: &str) -> Option<String> {
    let digits = text.strip_prefix("X'")?.strip_suffix('\'')?;
    let bytes = hex::decode(digits).ok()?;
    String::from_utf8(bytes).ok()
}

/// Returns the `CN` of a group's DN (RFC 4514), such as `staff` for `CN=staff,DC=example`. Returns `None`
/// unless the text is a single DN that starts with a `CN` and has further components.
fn common_name(dn: &str) -> Option<String> {
    let (attribute, rest) = dn.split_once('=')?;
    if !attribute.eq_ignore_ascii_case("cn") {
        return None;
    }
    // `csvde` doubles every backslash.
    let rest = rest.replace("\\\\", "\\");

    // The name ends at the first comma that is not escaped with a backslash.
    let mut name = String::new();
    let mut chars = rest.chars();
    loop {
        match chars.next()? {
            ',' => break,
            '\\' => {
                let escaped = chars.next()?;
                // Hex escapes such as `\2C` are not supported.
                if escaped.is_ascii_hexdigit() {
                    return None;
                }
                name.push(escaped);
            }
            c => name.push(c),
        }
    }

    // Reject several DNs that are joined by commas or spaces: they have a `cn=` after a `dc=`.
    let tail = chars.as_str().to_lowercase();
    let has_second_dn = tail
        .split_once("dc=")
        .is_some_and(|(_, domain)| domain.contains("cn="));
    if has_second_dn {
        return None;
    }
    Some(name)
}

/// Fails if two different DNs have the same `CN`, because groups from different organizational units would
/// then be merged.
pub(super) fn reject_duplicate_group_names<'a>(cells: impl Iterator<Item = &'a str>) -> Result<(), String> {
    let mut dn_by_name = std::collections::HashMap::new();
    for dn in cells.flat_map(items).map(|dn| dn.to_lowercase()) {
        let Some(name) = common_name(&dn) else { continue };
        let first_dn = dn_by_name.entry(name.clone()).or_insert_with(|| dn.clone());
        if *first_dn != dn {
            return Err(format!(
                "two groups with different DNs are named `{name:.60}`; rename one in the file"
            ));
        }
    }
    Ok(())
}

/// Splits a cell that holds a list. Commas are left alone, because a DN contains them.
fn items(text: &str) -> impl Iterator<Item = String> {
    text.split([';', '|', '\n']).map(|item| unhex(item.trim()))
}

/// Parses a cell into group names. Each item is a DN, a JSON array of names, or comma-separated names.
pub(super) fn groups(text: &str) -> Result<Vec<String>, String> {
    let mut names = Vec::new();
    for item in items(text) {
        if item.contains('=') {
            let name =
                common_name(&item).ok_or_else(|| format!("`{item:.60}` is not the DN of one group"))?;
            names.push(name);
        } else if item.starts_with(['[', '{']) && item.ends_with([']', '}']) {
            let list: Vec<String> =
                serde_json::from_str(&item).map_err(|_| format!("`{item:.60}` is not a list of groups"))?;
            names.extend(list);
        } else {
            names.extend(item.split(',').map(|name| name.trim().to_owned()));
        }
    }
    names.retain(|name| !name.is_empty());
    Ok(names)
}

/// Returns whether the object classes describe a user. In Active Directory, computers and contacts also have
/// the class `person`.
pub(super) fn is_user_class(classes: &str) -> bool {
    let classes = classes.to_lowercase();
    let has_any = |names: &[&str]| {
        classes
            .split(|c: char| !c.is_alphanumeric())
            .any(|class| names.contains(&class))
    };
    has_any(&["user", "person", "inetorgperson", "posixaccount"]) && !has_any(&["computer", "contact"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mask_is_not_a_password() {
        let unusable = format!("!{}", "a".repeat(40));
        for mask in [
            "****",
            "!",
            "•●",
            "[REDACTED]",
            "hidden",
            "Encrypted",
            unusable.as_str(),
        ] {
            assert!(is_masked(mask), "{mask}");
        }
        let with_punctuation = format!("!{}-", "a".repeat(39));
        for password in ["**a**", "!short", "hidden door", with_punctuation.as_str()] {
            assert!(!is_masked(password), "{password}");
        }
    }

    #[test]
    fn a_group_dn_must_be_a_single_dn_with_a_cn() {
        assert_eq!(groups("CN=staff,DC=example").unwrap(), ["staff"]);
        for dn in [
            // No `CN`.
            "OU=staff,DC=example",
            // Two DNs.
            "CN=staff,DC=example,CN=admins,DC=example",
            // A hex escape.
            r"CN=a\2Cb,DC=example",
        ] {
            assert!(groups(dn).is_err(), "{dn}");
        }
    }

    #[test]
    fn groups_of_different_units_are_not_merged() {
        let check =
            |other: &'static str| reject_duplicate_group_names(["CN=admins,OU=it", other].into_iter());
        assert!(check("cn=Admins,ou=IT").is_ok());
        assert!(check("CN=staff,OU=sales").is_ok());
        assert!(check("CN=Admins,OU=sales").is_err());
    }

    #[test]
    fn computers_and_contacts_are_not_users() {
        assert!(is_user_class("top;person;User"));
        for classes in ["top;user;Computer", "top;person;contact", "top;group"] {
            assert!(!is_user_class(classes), "{classes}");
        }
    }
}
