//! Reads users and groups from directory entries, in the schemas of RFC 2798, RFC 2307 and Active Directory.

use hearth_service::clock::now_s;
use ldap3::SearchEntry;

use super::validity;
use crate::policy::provision::ExternalUser;

/// Attributes with an entry's stable ID, which survives a rename.
const ID_ATTRIBUTES: [&str; 3] = ["objectGUID", "entryUUID", "nsUniqueId"];
pub(super) const MEMBER_ATTRIBUTES: [&str; 3] = ["member", "uniqueMember", "memberUid"];
/// `ACCOUNTDISABLE` in Active Directory's `userAccountControl`.
const ACCOUNT_DISABLED: u32 = 2;
/// The value of `pwdAccountLockedTime` when an administrator has locked the account. Other values are
/// lockouts after failed binds.
const LOCKED_PERMANENTLY: &str = "000001010000Z";

/// Returns the attributes to request for a user.
pub(super) fn user_attributes(username_attribute: &str) -> Vec<&str> {
    let profile = ["displayName", "cn", "givenName", "sn", "mail"];
    let status = ["userAccountControl", "nsAccountLock", "pwdAccountLockedTime"];
    [
        username_attribute,
        "uid",
        "objectSid",
        "primaryGroupID",
        "gidNumber",
    ]
    .into_iter()
    .chain(ID_ATTRIBUTES)
    .chain(profile)
    .chain(status)
    .chain(validity::ATTRIBUTES)
    .collect()
}

/// Returns the attributes to request for a group, apart from its members.
pub(super) fn group_attributes() -> Vec<&'static str> {
    ["cn", "objectSid", "gidNumber"]
        .into_iter()
        .chain(ID_ATTRIBUTES)
        .collect()
}

/// Returns the values of an attribute. The name is matched case-insensitively.
pub(super) fn values<'a>(entry: &'a SearchEntry, attribute: &str) -> &'a [String] {
    let matching = entry
        .attrs
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(attribute));
    matching.map_or(&[], |(_, values)| values)
}

fn first_value(entry: &SearchEntry, attribute: &str) -> Option<String> {
    values(entry, attribute).first().cloned()
}

/// Normalizes a DN for comparison, because servers differ in case and in spaces around separators.
pub(super) fn normalize_dn(dn: &str) -> String {
    // `uniqueMember` may end in a bit string (RFC 4517 section 3.3.21).
    let dn = match dn.rsplit_once("#'") {
        Some((name, bits)) if bits.ends_with("'B") => name,
        _ => dn,
    };
    let mut components = Vec::new();
    for component in dn.split(',') {
        let name_and_value: Vec<&str> = component.split('=').map(str::trim).collect();
        components.push(name_and_value.join("="));
    }
    components.join(",").to_lowercase()
}

/// Returns an attribute's first value as bytes. `ldap3` puts a value into `attrs` if it is valid UTF-8, and
/// into `bin_attrs` otherwise. A binary value such as a GUID can be in either, so both are searched.
fn binary_value(entry: &SearchEntry, attribute: &str) -> Option<Vec<u8>> {
    let binary = entry
        .bin_attrs
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(attribute));
    binary
        .and_then(|(_, values)| values.first().cloned())
        .or_else(|| first_value(entry, attribute).map(String::into_bytes))
}

/// Returns the member DNs in the attribute `member;range=FIRST-LAST`, in which Active Directory returns a
/// part of a large group. Also returns the start of the next range, or `None` after the final one.
pub(super) fn member_range(entry: &SearchEntry) -> Option<(&[String], Option<u32>)> {
    let is_range = |name: &str| name.to_lowercase().starts_with("member;range=");
    let (name, member_dns) = entry
        .attrs
        .iter()
        .find(|(name, values)| is_range(name) && !values.is_empty())?;
    let (_, range_end) = name.rsplit_once('-')?;
    let next_start = match range_end.parse::<u32>() {
        Ok(last) => last.checked_add(1),
        // The final range ends in `*` instead of a number.
        Err(_) => None,
    };
    Some((member_dns, next_start))
}

/// Identifies a user's primary group. That membership is recorded only in the user's entry, not in the
/// group's.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum PrimaryGroup {
    /// The group's security identifier in Active Directory.
    Sid(Vec<u8>),
    /// The group's POSIX ID.
    Gid(u32),
}

impl PrimaryGroup {
    /// Returns the identifier by which users refer to the group in `entry`.
    fn of_group(entry: &SearchEntry) -> Option<Self> {
        match binary_value(entry, "objectSid") {
            Some(sid) => Some(Self::Sid(sid)),
            None => Self::from_gid_number(entry),
        }
    }

    /// Returns the primary group of the user in `entry`.
    fn of_user(entry: &SearchEntry) -> Option<Self> {
        let Some(mut sid) = binary_value(entry, "objectSid") else {
            return Self::from_gid_number(entry);
        };
        // `sid` is the user's own. SIDs in one domain differ only in their last four bytes, the relative ID
        // (RID), so replacing those with the group's RID gives the group's SID.
        let group_rid: u32 = first_value(entry, "primaryGroupID")?.parse().ok()?;
        *sid.last_chunk_mut()? = group_rid.to_le_bytes();
        Some(Self::Sid(sid))
    }

    fn from_gid_number(entry: &SearchEntry) -> Option<Self> {
        let gid = first_value(entry, "gidNumber")?.parse().ok()?;
        Some(Self::Gid(gid))
    }

    /// Returns the LDAP filter that matches this group.
    pub(super) fn filter(&self) -> String {
        match self {
            Self::Sid(sid) => {
                let escaped: Vec<_> = sid.iter().map(|byte| format!("\\{byte:02x}")).collect();
                format!("(objectSid={})", escaped.concat())
            }
            Self::Gid(gid) => format!("(gidNumber={gid})"),
        }
    }
}

/// Returns the entry's stable ID as text. If the server provides none, the normalized DN is used.
fn stable_id(entry: &SearchEntry) -> String {
    let id = ID_ATTRIBUTES
        .into_iter()
        .find_map(|attribute| binary_value(entry, attribute));
    id.map_or_else(|| normalize_dn(&entry.dn), |id| id.escape_ascii().to_string())
}

#[derive(Clone, Debug)]
pub(super) struct LdapUser {
    pub(super) dn: String,
    pub(super) id: String,
    /// The `uid` attribute, which a group's `memberUid` refers to.
    pub(super) uid: Option<String>,
    pub(super) primary_group: Option<PrimaryGroup>,
    pub(super) disabled: bool,
    /// When the password was last set, as the number `YYYYMMDDhhmmss`.
    pub(super) password_stamp: Option<u64>,
    /// The profile. Its name is empty if the entry lacks the username attribute.
    pub(super) user: ExternalUser,
}

impl LdapUser {
    pub(super) fn new(entry: &SearchEntry, username_attribute: &str) -> Self {
        let flags = first_value(entry, "userAccountControl").and_then(|flags| flags.parse::<u32>().ok());
        let disabled = flags.is_some_and(|flags| flags & ACCOUNT_DISABLED != 0)
            || first_value(entry, "nsAccountLock").is_some_and(|lock| lock.eq_ignore_ascii_case("true"))
            || first_value(entry, "pwdAccountLockedTime").is_some_and(|time| time == LOCKED_PERMANENTLY)
            || validity::is_expired(entry, now_s());
        Self {
            dn: entry.dn.clone(),
            id: stable_id(entry),
            uid: first_value(entry, "uid"),
            primary_group: PrimaryGroup::of_user(entry),
            disabled,
            password_stamp: validity::password_stamp(entry),
            user: ExternalUser {
                name: first_value(entry, username_attribute).unwrap_or_default(),
                display_name: first_value(entry, "displayName").or_else(|| first_value(entry, "cn")),
                given_name: first_value(entry, "givenName"),
                family_name: first_value(entry, "sn"),
                email: first_value(entry, "mail"),
                email_verified: true,
            },
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct LdapGroup {
    pub(super) dn: String,
    pub(super) id: String,
    pub(super) name: String,
    /// Normalized DNs of users and groups.
    pub(super) member_dns: Vec<String>,
    pub(super) member_uids: Vec<String>,
    /// The identifier by which users refer to this group as their primary group.
    pub(super) as_primary: Option<PrimaryGroup>,
}

impl LdapGroup {
    pub(super) fn new(entry: &SearchEntry) -> Self {
        let member_dns = values(entry, "member")
            .iter()
            .chain(values(entry, "uniqueMember"));
        Self {
            dn: entry.dn.clone(),
            id: stable_id(entry),
            name: first_value(entry, "cn").unwrap_or_default(),
            member_dns: member_dns.map(|dn| normalize_dn(dn)).collect(),
            member_uids: values(entry, "memberUid").to_vec(),
            as_primary: PrimaryGroup::of_group(entry),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_an_active_directory_user() {
        let attrs = [
            ("sAMAccountName", "JDoe"),
            ("cn", "Doe, Jane"),
            // A normal account (512) with `ACCOUNT_DISABLED`.
            ("userAccountControl", "514"),
        ];
        let entry = SearchEntry {
            dn: "CN=Doe\\, Jane,OU=Staff,DC=example,DC=org".to_owned(),
            attrs: attrs
                .map(|(name, value)| (name.to_owned(), vec![value.to_owned()]))
                .into(),
            bin_attrs: [("objectGUID".to_owned(), vec![vec![0xff, b'a']])].into(),
        };
        let user = LdapUser::new(&entry, "samaccountname");
        assert_eq!(user.user.name, "JDoe");
        assert_eq!(user.id, "\\xffa");
        assert!(user.disabled);
        assert_eq!(user.user.display_name.as_deref(), Some("Doe, Jane"));
        assert_eq!(
            normalize_dn(&user.dn),
            normalize_dn("cn=doe\\, jane, ou = Staff, dc=example,dc=org#'01'B")
        );
    }
}
