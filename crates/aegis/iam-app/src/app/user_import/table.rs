//! Finds the delimiter, the header and the columns of a CSV file of users, and reads its rows.

use std::collections::BTreeMap;

use hearth_service::error::ApiError;

use crate::app::invalid;

/// Most users in one file.
const MAX_ROWS: usize = 2000;
/// The header is among the first rows; a title may stand above it.
const MAX_TITLE_ROWS: usize = 20;
/// What exports write for a missing value.
const PLACEHOLDERS: [&str; 8] = ["NULL", "null", "N/A", "n/a", "#N/A", "\\N", "NaN", "-"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Column {
    Username,
    /// A username or a full name, depending on the other columns and the values.
    Name,
    DisplayName,
    GivenName,
    FamilyName,
    Email,
    Groups,
    Password,
    Enabled,
    Disabled,
}

/// Headers without case and punctuation. Of two for one column, the earlier one counts.
const HEADERS: [(Column, &[&str]); 10] = [
    (
        Column::Username,
        &[
            "username",
            "login",
            "loginname",
            "samaccountname",
            "userprincipalname",
            "uid",
            "user",
            "benutzername",
        ],
    ),
    (Column::Name, &["name"]),
    (
        Column::DisplayName,
        &["displayname", "fullname", "cn", "anzeigename"],
    ),
    (Column::GivenName, &["givenname", "firstname", "vorname"]),
    (
        Column::FamilyName,
        &["familyname", "lastname", "surname", "sn", "nachname"],
    ),
    (
        Column::Email,
        &["email", "emailaddress", "mail", "primaryemail", "emailadresse"],
    ),
    (Column::Groups, &["groups", "group", "gruppen"]),
    (Column::Password, &["password", "initialpassword", "passwort"]),
    (
        Column::Enabled,
        &["enabled", "active", "accountenabled", "status"],
    ),
    (Column::Disabled, &["disabled", "suspended", "blocksignin"]),
];

/// A user in the file. An empty cell is `None`.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) line: u64,
    pub(super) username: String,
    pub(super) display_name: Option<String>,
    pub(super) given_name: Option<String>,
    pub(super) family_name: Option<String>,
    pub(super) email: Option<String>,
    pub(super) groups: Vec<String>,
    pub(super) password: Option<String>,
    pub(super) disabled: Option<bool>,
}

struct Record {
    line: u64,
    cells: Vec<String>,
    has_open_quote: bool,
}

/// The records that are not blank.
fn records(text: &str, delimiter: u8, limit: usize) -> Vec<Record> {
    let mut reader = csv::ReaderBuilder::new()
        .delimiter(delimiter)
        .has_headers(false)
        .flexible(true)
        .from_reader(text.as_bytes());
    let (mut all, mut record, mut start, mut line) = (Vec::new(), csv::StringRecord::new(), 0, 1);
    // Reading valid UTF-8 from memory with flexible lengths cannot fail.
    while all.len() < limit && reader.read_record(&mut record).unwrap_or(false) {
        let end = usize::try_from(reader.position().byte()).unwrap_or(text.len());
        let raw = text.get(start..end).unwrap_or_default();
        let body = raw.trim_start_matches('\n');
        if record.iter().any(|cell| !cell.trim().is_empty()) {
            all.push(Record {
                line: line + (raw.len() - body.len()) as u64,
                cells: record.iter().map(str::to_owned).collect(),
                has_open_quote: body.trim_end().contains('\n') && body.matches('"').count() % 2 == 1,
            });
        }
        (start, line) = (end, line + raw.matches('\n').count() as u64);
    }
    all
}

/// The column of a header and the rank of its spelling. Templates add remarks in brackets.
fn recognize(header: &str) -> Option<(Column, usize)> {
    let word = header.split(['[', '(']).next().unwrap_or_default();
    let word: String = word
        .chars()
        .filter(|c| c.is_alphanumeric())
        .flat_map(char::to_lowercase)
        .collect();
    HEADERS
        .iter()
        .find_map(|(column, names)| Some((*column, names.iter().position(|name| *name == word)?)))
}

/// The delimiter and the index of the record with the most known headers.
fn find_header(text: &str) -> Option<(u8, usize)> {
    let mut best: Option<(usize, u8, usize)> = None;
    for delimiter in *b",;\t|" {
        for (index, record) in records(text, delimiter, MAX_TITLE_ROWS).iter().enumerate() {
            let columns: Vec<_> = record.cells.iter().filter_map(|cell| recognize(cell)).collect();
            let names_users = columns
                .iter()
                .any(|(column, _)| matches!(column, Column::Username | Column::Name | Column::Email));
            if names_users && best.is_none_or(|(count, ..)| columns.len() > count) {
                best = Some((columns.len(), delimiter, index));
            }
        }
    }
    best.map(|(_, delimiter, index)| (delimiter, index))
}

/// Without spaces, and without what keeps a spreadsheet from taking text for a number: `'0042` or `="0042"`.
fn cell_text(cell: &str) -> &str {
    let text = cell.trim_matches(|c: char| c.is_whitespace() || c == '\u{200b}');
    let quoted = text
        .strip_prefix('=')
        .unwrap_or(text)
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'));
    let number = text
        .strip_prefix('\'')
        .filter(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    quoted
        .filter(|inner| !inner.contains('"'))
        .or(number)
        .unwrap_or(text)
}

/// Which cell holds which column.
fn map_columns(
    header: &Record,
    rows: &[Record],
    warnings: &mut Vec<String>,
) -> Result<BTreeMap<Column, usize>, ApiError> {
    let mut ranked = BTreeMap::new();
    for (index, cell) in header.cells.iter().enumerate() {
        if recognize(cell).is_some_and(|found| ranked.insert(found, index).is_some()) {
            return Err(invalid(format!(
                "line {}: the column `{:.60}` appears twice",
                header.line,
                cell.trim()
            )));
        }
    }
    let mut columns: BTreeMap<_, _> = ranked
        .into_iter()
        .rev()
        .map(|((column, _), index)| (column, index))
        .collect();
    if let Some(index) = columns.remove(&Column::Name) {
        let has_spaces = rows
            .iter()
            .filter_map(|row| row.cells.get(index))
            .any(|cell| cell_text(cell).contains(char::is_whitespace));
        let is_full_name =
            columns.contains_key(&Column::Username) || has_spaces && columns.contains_key(&Column::Email);
        columns
            .entry(if is_full_name {
                Column::DisplayName
            } else {
                Column::Username
            })
            .or_insert(index);
    }
    if let (None, Some(&email)) = (columns.get(&Column::Username), columns.get(&Column::Email)) {
        warnings.push("there is no column `username`, so the email addresses are the usernames".to_owned());
        columns.insert(Column::Username, email);
    }
    let unused = header
        .cells
        .iter()
        .enumerate()
        .filter(|(index, cell)| !cell.trim().is_empty() && !columns.values().any(|used| used == index));
    let unused: Vec<_> = unused.map(|(_, cell)| format!("`{:.60}`", cell.trim())).collect();
    if !unused.is_empty() {
        warnings.push(format!("ignored columns: {}", unused.join(", ")));
    }
    Ok(columns)
}

fn boolean(text: &str) -> Result<bool, String> {
    match text.to_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "1" | "x" | "active" | "enabled" | "wahr" | "ja" | "vrai" | "oui" => {
            Ok(true)
        }
        "false" | "f" | "no" | "n" | "0" | "inactive" | "disabled" | "suspended" | "falsch" | "nein"
        | "faux" | "non" => Ok(false),
        _ => Err(format!("`{text:.40}` is neither yes nor no")),
    }
}

fn row(record: &Record, columns: &BTreeMap<Column, usize>, width: usize) -> Result<Row, String> {
    if record.has_open_quote {
        return Err("a quotation mark is not closed".to_owned());
    }
    if record
        .cells
        .iter()
        .skip(width)
        .any(|cell| !cell.trim().is_empty())
    {
        return Err(
            "it has more cells than the header; put values that contain the delimiter in quotation marks"
                .to_owned(),
        );
    }
    let raw = |column| record.cells.get(*columns.get(&column)?);
    let text = |column| {
        raw(column)
            .map(|cell| cell_text(cell))
            .filter(|text| !text.is_empty() && !PLACEHOLDERS.contains(text))
    };
    let owned = |column| text(column).map(|text| text.replace('\u{a0}', " "));
    let username = owned(Column::Username).ok_or("the username is missing")?;
    let is_rounded = username.contains(['.', ',', '+']) && username.replace(',', ".").parse::<f64>().is_ok();
    if is_rounded {
        return Err(format!(
            "the username `{username:.40}` looks like a number that a spreadsheet has reformatted; format the column as text"
        ));
    }
    if ["total", "totals", "sum", "summe"].contains(&username.to_lowercase().as_str())
        && text(Column::Email).is_none()
    {
        return Err(format!("`{username}` looks like a summary row; remove it"));
    }
    let enabled = text(Column::Enabled).map(boolean).transpose()?;
    let disabled = text(Column::Disabled).map(boolean).transpose()?;
    let groups = text(Column::Groups)
        .unwrap_or_default()
        .split([';', ',', '|', '\n'])
        .map(str::trim);
    Ok(Row {
        line: record.line,
        username,
        display_name: owned(Column::DisplayName),
        given_name: owned(Column::GivenName),
        family_name: owned(Column::FamilyName),
        email: owned(Column::Email),
        groups: groups
            .filter(|name| !name.is_empty())
            .map(str::to_owned)
            .collect(),
        password: text(Column::Password).and(raw(Column::Password)).cloned(),
        disabled: disabled.max(enabled.map(|enabled| !enabled)),
    })
}

/// Reads the rows. Those that cannot be read are added to `problems`.
pub(super) fn read(
    text: &str,
    warnings: &mut Vec<String>,
    problems: &mut Vec<(u64, String)>,
) -> Result<Vec<Row>, ApiError> {
    let (delimiter, index) = find_header(text).ok_or_else(|| {
        invalid("the file has no header with a column `username` or `email`")
            .hint("begin it with a line such as username,display name,email,groups")
    })?;
    let all = records(text, delimiter, index + MAX_ROWS + 2);
    let Some((header, body)) = all
        .get(index..)
        .and_then(<[Record]>::split_first)
        .filter(|(_, body)| !body.is_empty())
    else {
        return Err(invalid("the file has a header but no users"));
    };
    if body.len() > MAX_ROWS {
        return Err(invalid(format!("the file has more than {MAX_ROWS} users")).hint("split it"));
    }
    let columns = map_columns(header, body, warnings)?;
    let width = header
        .cells
        .iter()
        .rposition(|cell| !cell.trim().is_empty())
        .map_or(0, |last| last + 1);
    let mut rows = Vec::new();
    for record in body {
        let is_comment = record.cells.first().is_some_and(|cell| cell.starts_with("# "));
        if !is_comment && record.cells != header.cells {
            match row(record, &columns, width) {
                Ok(row) => rows.push(row),
                Err(problem) => problems.push((record.line, problem)),
            }
        }
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::super::decode::decode;
    use super::*;

    fn parse(bytes: &[u8]) -> Result<Vec<Row>, String> {
        let (mut warnings, mut problems) = (Vec::new(), Vec::new());
        let text = decode(bytes, None, &mut warnings).map_err(|error| error.message)?;
        let rows = read(&text, &mut warnings, &mut problems).map_err(|error| error.message)?;
        problems
            .first()
            .map_or(Ok(rows), |(line, problem)| Err(format!("line {line}: {problem}")))
    }

    #[test]
    fn files_as_spreadsheets_save_them_give_the_same_user() {
        let clean =
            "username,display name,email,groups\n0042,\"Müller, Jörg\",j@example.org,\"Site Admins,ops\"\n";
        let utf16 = "\u{feff}Username\tFull Name\tE-Mail\tGroups\r\n0042\tMüller, Jörg\tj@example.org\tSite Admins|ops";
        let utf16: Vec<u8> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [
            clean.as_bytes(),
            format!("\u{feff}{}", clean.replace('\n', "\r")).as_bytes(),
            &utf16,
            b"sep=;\r\nStaff 2026;;;\r\n;;;\r\nLogin;Name;Mail;Group;\r\n'0042;M\xfcller, J\xf6rg; j@example.org ;\"Site Admins; ops\";\r\n;;;\r\n",
            "Name [displayName] Required,User name [userPrincipalName] Required,Phone,mail,groups\n\"Müller, Jörg\",=\"0042\",1,j@example.org,Site Admins;ops\n".as_bytes(),
        ] {
            let rows = parse(file).unwrap();
            let [row] = &rows[..] else { panic!("{} rows", rows.len()) };
            assert_eq!((row.username.as_str(), row.display_name.as_deref()), ("0042", Some("Müller, Jörg")));
            assert_eq!((row.email.as_deref(), row.groups.join("/").as_str()), (Some("j@example.org"), "Site Admins/ops"));
        }
    }

    #[test]
    fn what_cannot_be_read_is_named() {
        for (file, expected) in [
            (&b"PK\x03\x04"[..], "workbook"),
            (b"ada,ada@example.org\n", "no header"),
            (b"username,name\nivan,\xc8\xe2\xe0\xed\n", "encoding"),
            (
                b"username,name\n\n\nada,Lovelace, Ada\n",
                "line 4: it has more cells",
            ),
            (b"username,note\nada,\"open\nbob,x\n", "line 2: a quotation mark"),
            (b"username\n1.04E+11\n", "reformatted"),
            (b"username,enabled\nada,perhaps\n", "neither yes nor no"),
            (
                b"username,email,Email\nada,a@example.org,b@example.org\n",
                "twice",
            ),
        ] {
            let error = parse(file).err().unwrap();
            assert!(error.contains(expected), "{error}");
        }
    }
}
