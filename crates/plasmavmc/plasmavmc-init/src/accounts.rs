//! Resolves an image's `USER[:GROUP]` with its `/etc/passwd` and `/etc/group`, as the OCI image specification says.

/// The identity that a container's processes run with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    pub uid: u32,
    pub gid: u32,
    /// The supplementary groups.
    pub groups: Vec<u32>,
    pub home: String,
}

/// Splits a file into records. Both files have a name, a password and a number as their first fields.
fn records(file: &str) -> impl Iterator<Item = Vec<&str>> {
    let records = file
        .lines()
        .map(|line| line.trim().split(':').collect::<Vec<_>>());
    records.filter(|fields| fields.len() >= 3)
}

fn number(record: &[&str], field: usize) -> Option<u32> {
    record.get(field)?.parse().ok()
}

/// # Errors
/// Fails if a name is not in its file. A number needs no entry.
pub fn resolve(user_and_group: &str, passwd: &str, group_file: &str) -> Result<Account, String> {
    let (user, group) = user_and_group.split_once(':').unwrap_or((user_and_group, ""));
    let user = if user.is_empty() { "0" } else { user };
    let numeric_uid = user.parse::<u32>().ok();
    let entry = records(passwd).find(|record| match numeric_uid {
        Some(uid) => number(record, 2) == Some(uid),
        None => record[0] == user,
    });
    let entry = entry.unwrap_or_default();
    let uid = numeric_uid.or(number(&entry, 2));
    let uid = uid.ok_or_else(|| format!("the image's /etc/passwd has no user `{user}`"))?;
    let home = entry.get(5).filter(|home| !home.is_empty()).unwrap_or(&"/");

    let mut account = Account {
        uid,
        gid: number(&entry, 3).unwrap_or(0),
        groups: Vec::new(),
        home: (*home).to_owned(),
    };
    if !group.is_empty() {
        let named = records(group_file).find(|record| record[0] == group);
        let gid = group.parse().ok().or(named.and_then(|record| number(&record, 2)));
        account.gid = gid.ok_or_else(|| format!("the image's /etc/group has no group `{group}`"))?;
    } else if let Some(name) = entry.first() {
        let has_member = |record: &Vec<&str>| {
            let members = record.get(3).unwrap_or(&"");
            members.split(',').any(|member| member == *name)
        };
        let memberships = records(group_file).filter(has_member);
        account.groups = memberships.filter_map(|record| number(&record, 2)).collect();
    }
    Ok(account)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_and_groups_resolve_by_name_or_number() {
        let passwd = "root:x:0:0::/root:/bin/sh\r\n\n# comment\napp:x:1000:100::/srv:/bin/sh\n";
        let groups = "users:x:100:\nlogs:x:7:other,app\n";
        for (text, uid, gid, supplementary, home) in [
            ("", 0, 0, vec![], "/root"),
            ("app", 1000, 100, vec![7], "/srv"),
            ("1000", 1000, 100, vec![7], "/srv"),
            ("app:logs", 1000, 7, vec![], "/srv"),
            ("65532", 65532, 0, vec![], "/"),
            ("65532:5", 65532, 5, vec![], "/"),
        ] {
            let expected = Account {
                uid,
                gid,
                groups: supplementary,
                home: home.to_owned(),
            };
            assert_eq!(resolve(text, passwd, groups), Ok(expected), "{text}");
        }
        // An unknown name must never fall back to root.
        for text in ["nobody", "app:nogroup", "-1"] {
            assert!(resolve(text, passwd, groups).is_err(), "{text}");
        }
    }
}
