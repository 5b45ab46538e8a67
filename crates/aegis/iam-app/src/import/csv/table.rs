//! Finds the delimiter, the header and the columns of a CSV file of users, and reads its rows.
//!
//! The file may come from a spreadsheet or from another identity provider, so the columns are recognised by
//! their headers. A [`Record`] is a line as the CSV parser returns it; a [`Row`] is the user that it
//! describes.

use std::collections::BTreeMap;

use hearth_service::error::ApiError;

use super::cells;
use super::status::{StatusColumn, has_legend, is_ambiguous, normalize};
use crate::errors::invalid;
use crate::import::limits::MAX_USERS;
use crate::import::writer::Password;

/// The delimiters that are tried, in order.
const DELIMITERS: [u8; 4] = *b",;\t|";
const MAX_CELLS: usize = 8_000_000;
/// Number of rows searched for the header, which may be preceded by a title.
const MAX_TITLE_ROWS: usize = 20;
/// Values that exports write for a missing value.
const PLACEHOLDERS: [&str; 10] = [
    "System.Object[]",
    "Microsoft.ActiveDirectory.Management.ADPropertyValueCollection",
    "NULL",
    "null",
    "N/A",
    "n/a",
    "#N/A",
    "\\N",
    "NaN",
    "-",
];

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
    /// Passwords or their hashes, depending on the values.
    Password,
    PlainPassword,
    PasswordHash,
    /// From Google's export. If it has a value, the password column holds a hash.
    HashFunction,
    /// Used to skip the computers, groups and containers that Active Directory's `csvde` tool also exports.
    ObjectClass,
}

/// The known headers of each column, in normalized form. If a file has two headers for one column, the one
/// listed first here wins.
const HEADERS: [(Column, &[&str]); 12] = [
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
    (Column::Groups, &["groups", "group", "gruppen", "memberof"]),
    (Column::Password, &["password", "initialpassword", "passwort"]),
    (Column::PlainPassword, &["plainpassword"]),
    (
        Column::PasswordHash,
        &["passwordhash", "hashedpassword", "encryptedpassword"],
    ),
    (Column::HashFunction, &["passwordhashfunction"]),
    (Column::ObjectClass, &["objectclass"]),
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
    pub(super) password: Option<Password>,
    pub(super) disabled: Option<bool>,
}

/// A CSV record whose cells are not interpreted yet.
struct Record {
    /// The line on which the record starts, counted from 1.
    line: u64,
    cells: Vec<String>,
    /// An unclosed quotation mark has swallowed the following lines.
    has_open_quote: bool,
}

/// Reads up to `limit` non-blank records.
fn read_records(text: &str, delimiter: u8, limit: usize) -> Vec<Record> {
    let mut reader = csv::ReaderBuilder::new()
        .delimiter(delimiter)
        .has_headers(false)
        .flexible(true)
        .from_reader(text.as_bytes());
    let mut records = Vec::new();
    let mut record = csv::StringRecord::new();
    // The byte offset and the line number at which the reader continues.
    let mut start = 0;
    let mut line = 1;
    // Reading valid UTF-8 from memory with flexible lengths cannot fail.
    while records.len() < limit && reader.read_record(&mut record).unwrap_or(false) {
        // Take the text that the reader consumed. It includes the blank lines that the reader skipped.
        let end = usize::try_from(reader.position().byte()).unwrap_or(text.len());
        let raw = text.get(start..end).unwrap_or_default();
        let body = raw.trim_start_matches('\n');
        let leading_blank_lines = (raw.len() - body.len()) as u64;
        let spans_lines = body.trim_end().contains('\n');
        let has_unpaired_quote = body.matches('"').count() % 2 == 1;
        if record.iter().any(|cell| !cell.trim().is_empty()) {
            records.push(Record {
                line: line + leading_blank_lines,
                cells: record.iter().map(str::to_owned).collect(),
                has_open_quote: spans_lines && has_unpaired_quote,
            });
        }
        start = end;
        line += raw.matches('\n').count() as u64;
    }
    records
}

/// Normalizes a header, dropping the bracketed remarks that templates add and Okta's `user.` and `profile.`
/// prefixes.
fn normalize_header(header: &str) -> String {
    let name = header
        .split(['[', '('])
        .next()
        .unwrap_or_default()
        .trim()
        .to_lowercase();
    let field = name.trim_start_matches("user.").trim_start_matches("profile.");
    // `user.name` keeps its prefix, so that it becomes `username` and not the ambiguous `name`.
    normalize(if field == "name" { &name } else { field })
}

/// Returns the column that a header names, and the position of its spelling in [`HEADERS`].
fn recognize(header: &str) -> Option<(Column, usize)> {
    let normalized_header = normalize_header(header);
    for (column, spellings) in HEADERS {
        if let Some(rank) = spellings
            .iter()
            .position(|spelling| *spelling == normalized_header)
        {
            return Some((column, rank));
        }
    }
    None
}

/// Returns the delimiter and the index of the record that has the most known headers.
fn find_header(text: &str) -> Option<(u8, usize)> {
    let mut best = None;
    let mut best_count = 0;
    for delimiter in DELIMITERS {
        for (index, record) in read_records(text, delimiter, MAX_TITLE_ROWS).iter().enumerate() {
            let columns: Vec<_> = record.cells.iter().filter_map(|cell| recognize(cell)).collect();
            let identifies_users = columns
                .iter()
                .any(|(column, _)| matches!(column, Column::Username | Column::Name | Column::Email));
            if identifies_users && columns.len() > best_count {
                best = Some((delimiter, index));
                best_count = columns.len();
            }
        }
    }
    best
}

/// Trims a cell, and removes the quoting that stops a spreadsheet from treating text as a number: `'0042` or
/// `="0042"`.
fn cell_text(cell: &str) -> &str {
    // U+200B is the zero-width space.
    let text = cell.trim_matches(|c: char| c.is_whitespace() || c == '\u{200b}');

    let without_equals_sign = text.strip_prefix('=').unwrap_or(text);
    if let Some(rest) = without_equals_sign.strip_prefix('"')
        && let Some(quoted) = rest.strip_suffix('"')
        && !quoted.contains('"')
    {
        return quoted;
    }
    if let Some(number) = text.strip_prefix('\'')
        && number.starts_with(|c: char| c.is_ascii_digit())
    {
        return number;
    }
    text
}

impl Record {
    /// Returns a cell's text, or `None` if it is empty or a placeholder.
    fn text(&self, index: usize) -> Option<&str> {
        let text = cell_text(self.cells.get(index)?);
        if text.is_empty() || PLACEHOLDERS.contains(&text) {
            return None;
        }
        Some(text)
    }

    /// Like [`Self::text`], for a recognised column. Also returns `None` if the file lacks the column.
    fn column_text(&self, columns: &BTreeMap<Column, usize>, column: Column) -> Option<&str> {
        let index = *columns.get(&column)?;
        self.text(index)
    }
}

/// Returns the non-empty cells of the column at `index`.
fn column_values(records: &[Record], index: usize) -> impl Iterator<Item = &str> {
    records.iter().filter_map(move |record| record.text(index))
}

/// A column of the file that says whether a user is blocked.
struct LocatedStatusColumn<'a> {
    index: usize,
    header: &'a str,
    kind: StatusColumn,
    /// Whether the column marks enabled users with `x`, so that an empty cell means disabled.
    uses_check_marks: bool,
}

/// Finds the status columns among those that `columns` does not map, and adds a warning that lists the rest
/// as ignored. Fails on an unknown column that might be a status, because ignoring it could import a blocked
/// user as enabled.
fn find_status_columns<'a>(
    header_record: &'a Record,
    records: &[Record],
    columns: &BTreeMap<Column, usize>,
    warnings: &mut Vec<String>,
) -> Result<Vec<LocatedStatusColumn<'a>>, ApiError> {
    let mut status_columns = Vec::new();
    let mut unused = Vec::new();
    let has_expiry = header_record
        .cells
        .iter()
        .any(|cell| StatusColumn::of(&normalize_header(cell)) == Some(StatusColumn::Expiry));
    for (index, cell) in header_record.cells.iter().enumerate() {
        let header = cell.trim();
        let normalized_header = normalize_header(cell);
        let is_mapped = columns.values().any(|mapped_index| *mapped_index == index);
        if header.is_empty() || is_mapped {
            continue;
        }

        if let Some(kind) = StatusColumn::of(&normalized_header)
            && !has_legend(header)
        {
            let uses_check_marks = kind == StatusColumn::Enabled
                && column_values(records, index).any(|text| text.eq_ignore_ascii_case("x"));
            status_columns.push(LocatedStatusColumn {
                index,
                header,
                kind,
                uses_check_marks,
            });
            continue;
        }

        // The column is unknown. PowerShell exports `accountExpires` a second time, as a date in the local
        // format. That copy can be ignored if the original is there.
        let is_local_expiry_date = normalized_header == "accountexpirationdate";
        let is_redundant = is_local_expiry_date && has_expiry;
        // A remark in brackets may be what suggests a status, so it is kept for this check.
        let header_with_remarks = normalize(header);
        if !is_redundant && is_ambiguous(&header_with_remarks, column_values(records, index)) {
            let hint = if is_local_expiry_date {
                "its dates depend on the locale; export `accountExpires` too"
            } else {
                "rename it to `enabled` or `disabled`, or ignore it (--ignore-column)"
            };
            return Err(invalid(format!(
                "the column `{header:.60}` is ambiguous: it may say who is blocked"
            ))
            .hint(hint));
        }
        unused.push(format!("`{header:.60}`"));
    }
    if has_expiry {
        warnings.push("expired accounts are disabled; later expiry dates are not kept".to_owned());
    }
    if !unused.is_empty() {
        warnings.push(format!("ignored columns: {}", unused.join(", ")));
    }
    Ok(status_columns)
}

/// Maps each recognised column to its cell index.
fn map_columns(
    header: &Record,
    records: &[Record],
    warnings: &mut Vec<String>,
) -> Result<BTreeMap<Column, usize>, ApiError> {
    let mut ranked = BTreeMap::new();
    for (index, cell) in header.cells.iter().enumerate() {
        let Some(column_and_rank) = recognize(cell) else {
            continue;
        };
        if ranked.insert(column_and_rank, index).is_some() {
            return Err(invalid(format!(
                "line {}: the column `{:.60}` appears twice",
                header.line,
                cell.trim()
            )));
        }
    }
    // `ranked` is sorted, so the preferred spelling of each column comes first.
    let mut columns = BTreeMap::new();
    for ((column, _rank), index) in ranked {
        columns.entry(column).or_insert(index);
    }
    resolve_username_column(&mut columns, records, warnings);
    check_username_column(&columns, header, records, warnings)?;
    resolve_password_column(&mut columns, records)?;
    Ok(columns)
}

/// Decides whether a column `name` has usernames or full names, and falls back to the email addresses.
fn resolve_username_column(
    columns: &mut BTreeMap<Column, usize>,
    records: &[Record],
    warnings: &mut Vec<String>,
) {
    if let Some(index) = columns.remove(&Column::Name) {
        let has_spaces = records
            .iter()
            .filter_map(|record| record.cells.get(index))
            .any(|cell| cell_text(cell).contains(char::is_whitespace));
        let is_full_name =
            columns.contains_key(&Column::Username) || (has_spaces && columns.contains_key(&Column::Email));
        let column = if is_full_name {
            Column::DisplayName
        } else {
            Column::Username
        };
        columns.entry(column).or_insert(index);
    }
    if !columns.contains_key(&Column::Username)
        && let Some(&email_index) = columns.get(&Column::Email)
    {
        warnings.push("there is no column `username`, so the email addresses are the usernames".to_owned());
        columns.insert(Column::Username, email_index);
    }
}

/// Fails if the username column may hold full names, and warns if it seems to hold email addresses.
fn check_username_column(
    columns: &BTreeMap<Column, usize>,
    header: &Record,
    records: &[Record],
    warnings: &mut Vec<String>,
) -> Result<(), ApiError> {
    let Some(&index) = columns.get(&Column::Username) else {
        return Ok(());
    };

    // Under a vague header, values with spaces may be full names. Refuse to guess.
    if let Some(name) = header.cells.get(index)
        && matches!(normalize_header(name).as_str(), "name" | "user")
        && column_values(records, index).any(|text| text.contains(char::is_whitespace))
    {
        return Err(invalid(format!(
            "the column `{:.60}` is ambiguous: its values have spaces",
            name.trim()
        ))
        .hint("rename it to `username` or `display name`"));
    }

    // A username never becomes the user's email address, even if it looks like one.
    if !columns.contains_key(&Column::Email) && column_values(records, index).all(|name| name.contains('@')) {
        warnings.push(
            "there is no column `email`; if the usernames are addresses, rename their column to it"
                .to_owned(),
        );
    }
    Ok(())
}

/// Decides whether a column `password` has hashes or plain text.
fn resolve_password_column(
    columns: &mut BTreeMap<Column, usize>,
    records: &[Record],
) -> Result<(), ApiError> {
    // If any value is a hash, treat all of them as hashes, because hashes of some schemes look like
    // passwords.
    if let Some(index) = columns.remove(&Column::Password) {
        let column = if column_values(records, index).any(cells::is_hash) {
            Column::PasswordHash
        } else {
            Column::PlainPassword
        };
        if columns.insert(column, index).is_some() {
            return Err(
                invalid("the column `password` is ambiguous: another one has passwords too")
                    .hint("ignore one of them (--ignore-column)"),
            );
        }
    }
    Ok(())
}

/// Combines the status columns. Any column that blocks the user wins. Returns `None` if no column gives a
/// status.
fn combined_block_status(
    record: &Record,
    status_columns: &[LocatedStatusColumn<'_>],
) -> Result<Option<bool>, String> {
    let mut blocked = None;
    for status in status_columns {
        let header = status.header;
        if status.index >= record.cells.len() {
            return Err(format!("it ends before the column `{header:.60}`"));
        }
        let verdict = match record.text(status.index) {
            Some(text) => status
                .kind
                .blocks(text)
                .map_err(|reason| format!("column `{header:.60}`: {reason}"))?,
            // The user lacks the check mark that enabled users have.
            None if status.uses_check_marks => Some(true),
            None => None,
        };
        if verdict.is_some() && blocked != Some(true) {
            blocked = verdict;
        }
    }
    Ok(blocked)
}

/// Returns the record's password. A hash takes precedence over plain text, and a masked value is ignored.
fn parse_password(record: &Record, columns: &BTreeMap<Column, usize>) -> Result<Option<Password>, String> {
    let text = |column: Column| record.column_text(columns, column);
    let unmasked_text = |column: Column| text(column).filter(|text| !cells::is_masked(text));
    if let Some(hash) = unmasked_text(Column::PasswordHash) {
        return cells::parse_hash(hash).map(Some);
    }
    let Some(password) = unmasked_text(Column::PlainPassword) else {
        return Ok(None);
    };

    // The plain-text column may hold a hash after all.
    let is_hash = text(Column::HashFunction).is_some() || cells::parse_hash(password).is_ok();
    if is_hash {
        return cells::parse_hash(password).map(Some);
    }

    // Take the untrimmed cell, because spaces may be part of the password.
    let untrimmed = columns
        .get(&Column::PlainPassword)
        .and_then(|&index| record.cells.get(index));
    Ok(untrimmed.cloned().map(Password::Plain))
}

/// Refuses a row that a spreadsheet has damaged, or that is a summary, a note or a formula instead of a user.
/// `width` is the number of columns in the header.
fn refuse_spreadsheet_artifact(
    record: &Record,
    username: &str,
    has_email: bool,
    width: usize,
) -> Result<(), String> {
    // A spreadsheet rounds a long number to a form like `1.04E+11`.
    let is_rounded = username.contains(['.', ',', '+']) && username.replace(',', ".").parse::<f64>().is_ok();
    if is_rounded {
        return Err(format!(
            "the username `{username:.40}` looks like a number that a spreadsheet has reformatted; format the column as text"
        ));
    }

    let is_summary_word = ["total", "totals", "sum", "summe"].contains(&username.to_lowercase().as_str());
    if is_summary_word && !has_email {
        return Err(format!("`{username}` looks like a summary row; remove it"));
    }

    let is_only_cell = record.cells.iter().filter(|cell| !cell.trim().is_empty()).count() == 1;
    let is_formula = username.starts_with('=');
    let has_punctuation = username.contains([',', ':']);
    let is_lone_remark = is_only_cell && width > 1 && username.contains([' ', '|']);
    if is_formula || has_punctuation || is_lone_remark {
        return Err(format!(
            "`{username:.40}` looks like a note or a formula; remove it"
        ));
    }
    Ok(())
}

/// Interprets one record. `width` is the number of columns in the header.
fn parse_row(
    record: &Record,
    columns: &BTreeMap<Column, usize>,
    status_columns: &[LocatedStatusColumn<'_>],
    width: usize,
) -> Result<Row, String> {
    if record.has_open_quote {
        return Err("a quotation mark is not closed".to_owned());
    }
    let has_extra_cells = record
        .cells
        .iter()
        .skip(width)
        .any(|cell| !cell.trim().is_empty());
    if has_extra_cells {
        return Err(
            "it has more cells than the header; put values that contain the delimiter in quotation marks"
                .to_owned(),
        );
    }

    let text = |column: Column| record.column_text(columns, column);
    // U+00A0 is the no-break space.
    let decoded = |column: Column| text(column).map(|text| cells::unhex(text).replace('\u{a0}', " "));
    let username = decoded(Column::Username).ok_or("the username is missing")?;
    let has_email = text(Column::Email).is_some();
    refuse_spreadsheet_artifact(record, &username, has_email, width)?;

    let password = parse_password(record, columns)?;
    Ok(Row {
        line: record.line,
        username,
        display_name: decoded(Column::DisplayName),
        given_name: decoded(Column::GivenName),
        family_name: decoded(Column::FamilyName),
        email: decoded(Column::Email),
        groups: cells::groups(text(Column::Groups).unwrap_or_default())?,
        password,
        disabled: combined_block_status(record, status_columns)?,
    })
}

/// Blanks the headers in the comma-separated list `ignored`. A column without a header is not read.
fn blank_ignored_headers(header: &mut Record, ignored: &str) -> Result<(), ApiError> {
    for name in ignored.split(',').filter(|name| !name.is_empty()) {
        let cell = header
            .cells
            .iter_mut()
            .find(|cell| normalize_header(cell) == normalize_header(name));
        let Some(cell) = cell else {
            return Err(invalid(format!("there is no column `{name:.60}` to ignore")));
        };
        cell.clear();
    }
    Ok(())
}

/// Splits the file into its header and the records that follow the header.
fn read_header_and_records(text: &str) -> Result<(Record, Vec<Record>), ApiError> {
    // The number of delimiters estimates the number of cells.
    if text.bytes().filter(|byte| DELIMITERS.contains(byte)).count() > MAX_CELLS {
        return Err(invalid(format!("the file has more than {MAX_CELLS} cells")).hint("export fewer columns"));
    }
    let (delimiter, header_index) = find_header(text).ok_or_else(|| {
        invalid("the file has no header with a column `username` or `email`")
            .hint("begin it with a line such as username,display name,email,groups")
    })?;

    // Read up to the header, and then one user more than the limit, to detect a file that is too long.
    let record_limit = (header_index + 1) + (MAX_USERS + 1);
    let mut remaining = read_records(text, delimiter, record_limit)
        .into_iter()
        .skip(header_index);
    let header = remaining.next();
    let records = Vec::from_iter(remaining);
    let header = match header {
        Some(header) if !records.is_empty() => header,
        _ => return Err(invalid("the file has a header but no users")),
    };
    if records.len() > MAX_USERS {
        return Err(invalid(format!("the file has more than {MAX_USERS} users")).hint("split it"));
    }
    Ok((header, records))
}

/// Reads the rows of a CSV file. A row that cannot be parsed is added to `problems`, with its line number.
/// `ignored` is a comma-separated list of the columns to leave out.
pub(super) fn read(
    text: &str,
    ignored: &str,
    warnings: &mut Vec<String>,
    problems: &mut Vec<(u64, String)>,
) -> Result<Vec<Row>, ApiError> {
    let (mut header, mut records) = read_header_and_records(text)?;

    // The number of columns, without empty headers at the end.
    let width = header
        .cells
        .iter()
        .rposition(|cell| !cell.trim().is_empty())
        .map_or(0, |last| last + 1);

    records.retain(|record| {
        let repeats_header = record.cells == header.cells;
        let is_comment = record.cells.first().is_some_and(|cell| cell.starts_with("# "));
        !repeats_header && !is_comment
    });
    blank_ignored_headers(&mut header, ignored)?;

    // Decide what each column means, and drop the entries that are not users.
    let columns = map_columns(&header, &records, warnings)?;
    if let Some(&index) = columns.get(&Column::ObjectClass) {
        let before = records.len();
        records.retain(|record| record.text(index).is_none_or(cells::is_user_class));
        if records.len() < before {
            warnings.push(format!(
                "ignored entries that are not users: {}",
                before - records.len()
            ));
        }
    }

    let status_columns = find_status_columns(&header, &records, &columns, warnings)?;
    if let Some(&index) = columns.get(&Column::Groups) {
        cells::reject_duplicate_group_names(column_values(&records, index)).map_err(invalid)?;
    }

    let mut rows = Vec::new();
    for record in records {
        match parse_row(&record, &columns, &status_columns, width) {
            Ok(row) => rows.push(row),
            Err(problem) => problems.push((record.line, problem)),
        }
    }

    let has_enabled_column = status_columns
        .iter()
        .any(|status| status.kind == StatusColumn::Enabled);
    if has_enabled_column && let Some(row) = rows.iter().find(|row| row.disabled.is_none()) {
        warnings.push(format!(
            "new users without a status are enabled, as on line {}",
            row.line
        ));
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::import::decode::decode;

    /// Decodes and reads a file. The error is that of the whole file, or the first faulty line.
    fn parse(bytes: &[u8]) -> Result<Vec<Row>, String> {
        let mut warnings = Vec::new();
        let mut problems = Vec::new();
        let text = decode(bytes, None, &mut warnings).map_err(|error| error.message)?;
        let ignored_columns = "";
        let rows =
            read(&text, ignored_columns, &mut warnings, &mut problems).map_err(|error| error.message)?;
        match problems.first() {
            Some((line, problem)) => Err(format!("line {line}: {problem}")),
            None => Ok(rows),
        }
    }

    #[test]
    fn spreadsheet_format_variants_parse_to_the_same_user() {
        let clean =
            "username,display name,email,groups\n0042,\"Müller, Jörg\",j@example.org,\"Site Admins,ops\"\n";
        let utf16 = "\u{feff}Username\tFull Name\tE-Mail\tGroups\r\n0042\tMüller, Jörg\tj@example.org\tSite Admins|ops";
        let utf16: Vec<u8> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [
            clean.as_bytes(),
            // A byte order mark, and CR line endings.
            format!("\u{feff}{}", clean.replace('\n', "\r")).as_bytes(),
            &utf16,
            // Windows-1252, semicolons, a title and blank rows.
            b"sep=;\r\nStaff 2026;;;\r\n;;;\r\nLogin;Name;Mail;Group;\r\n'0042;M\xfcller, J\xf6rg; j@example.org ;\"Site Admins; ops\";\r\n;;;\r\n",
            // Remarks in the headers, and a number quoted as a formula.
            "Name [displayName] Required,User name [userPrincipalName] Required,Phone,mail,groups\n\"Müller, Jörg\",=\"0042\",1,j@example.org,Site Admins;ops\n".as_bytes(),
        ] {
            let rows = parse(file).unwrap();
            let [row] = &rows[..] else { panic!("{} rows", rows.len()) };
            assert_eq!(row.username, "0042");
            assert_eq!(row.display_name.as_deref(), Some("Müller, Jörg"));
            assert_eq!(row.email.as_deref(), Some("j@example.org"));
            assert_eq!(row.groups.join("/"), "Site Admins/ops");
        }
    }

    #[test]
    fn the_second_user_of_each_export_is_blocked() {
        for file in [
            "username,disabled\na,active\nb,disabled\n",
            // Only enabled users are marked.
            "username,active\na,x\nb,\n",
            // Two status columns disagree.
            "username,is_active,Status\na,t,Active\nb,t,Locked out\n",
            // Google Workspace.
            "Email Address [Required],Password [Required],Status [READ ONLY],New Status [UPLOAD ONLY]\na@x.org,****,Active,\nb@x.org,****,Archived,\n",
            // Three formats of Microsoft 365 and Entra ID.
            "Block credential,DirSyncEnabled,Password never expires,State,User principal name\nFalse,True,True,WA,a\nTrue,,True,WA,b\n",
            "version:v1.0\nUser name [userPrincipalName] Required,Block sign in (Yes/No) [accountEnabled] Required\na,No\nb,Yes\n",
            "userPrincipalName,accountEnabled,onPremisesSyncEnabled\na,True,False\nb,False,True\n",
            // Okta.
            "status,activated,statusChanged,profile.login\nPASSWORD_EXPIRED,2020,2021,a\nDEPROVISIONED,2020,2021,b\n",
            // Active Directory's `csvde`. The flags 514 include "disabled".
            "objectClass,sAMAccountName,userAccountControl\nuser,a,66048\ncomputer,PC$,4096\ncontainer,,\nuser,b,514\n",
            // PowerShell. The first account never expires; the second expired in 2019.
            "#TYPE ADUser\nAccountExpirationDate,accountExpires,Enabled,SamAccountName\n,9223372036854775807,True,a\n1/2/2019,132000000000000000,True,b\n",
        ] {
            let rows = parse(file.as_bytes()).unwrap();
            let disabled: Vec<_> = rows.iter().map(|row| row.disabled).collect();
            assert_eq!(disabled, [Some(false), Some(true)], "{file}");
            assert!(rows.iter().all(|row| row.password.is_none()), "{file}");
        }
    }

    #[test]
    fn csvde_encodes_names_and_lists_groups_by_dn() {
        // The name is UTF-8 in hex. The first group's DN has an escaped comma, with the backslash doubled.
        let file =
            b"sAMAccountName,memberOf\nX'6ac3b67267',\"CN=Sales\\\\, EMEA,DC=x;CN=ops,CN=Users,DC=x\"\n";
        let rows = parse(file).unwrap();
        assert_eq!(rows[0].username, "jörg");
        assert_eq!(rows[0].groups, ["Sales, EMEA", "ops"]);
    }

    #[test]
    fn errors_name_the_cause() {
        for (file, expected) in [
            // The first bytes of an Excel workbook, which is a ZIP file.
            (&b"PK\x03\x04"[..], "workbook"),
            (b"username,Login locked?\nada,1\n", "`Login locked?` is ambiguous"),
            (b"username,State\nada,suspended\n", "`State` is ambiguous"),
            (b"name\nAda King\n", "`name` is ambiguous"),
            (b"username,enabled\nada\n", "ends before"),
            (b"username,Status (1=disabled)\nada,1\n", "is ambiguous"),
            (
                b"username,Active Directory Status\nada,Disabled\n",
                "is ambiguous",
            ),
            (
                b"username,memberOf\na,\"CN=x,OU=A\"\nb,\"CN=x,OU=B\"\n",
                "two groups",
            ),
            // An unsalted MD5 digest.
            (
                b"username,password\nada,5f4dcc3b5aa765d61d8327deb882cf99\n",
                "password hash",
            ),
            (
                b"username,password,Password Hash Function\nada,abJnggxhB/yWI,crypt\n",
                "password hash",
            ),
            (b"ada,ada@example.org\n", "no header"),
            // A name in Windows-1251.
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
