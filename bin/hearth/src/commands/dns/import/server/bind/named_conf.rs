//! Parser for named.conf that expands `include` statements. Errors never quote the file, because it contains
//! secrets.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use anyhow::{Context as _, Result, bail, ensure};

use crate::commands::dns::import::files::resolve;
use crate::commands::input::text_file;

/// Maximum total size of all files. Each file counts as at least `MIN_FILE_BYTES`, which also limits the
/// number of files.
const MAX_TOTAL_BYTES: usize = 32 << 20;
const MIN_FILE_BYTES: usize = 512;
/// Maximum nesting depth, counting both blocks and included files.
const MAX_DEPTH: usize = 32;
const WILDCARDS: [char; 3] = ['*', '?', '['];
const DOS_END_OF_FILE: char = '\x1a';
/// Stands for the keyword of the enclosing statement where there is none.
const TOP_LEVEL: &str = "";
/// The statements whose block has settings, each of which may be used or not. Other blocks are lists.
const GROUPS: &str = "options view server key dnssec-policy";
/// The statements whose second word is a name that tells them apart.
const DEFINITIONS: &str = "view server key acl dnssec-policy primaries masters remote-servers";
pub(super) const MISSING_FILE_ADVICE: &str =
    "give --root for a chroot or a copy of the server's files, or --directory for BIND's working directory";

/// One statement: its words, and the statements nested in its braces.
#[derive(Debug, Default)]
pub(super) struct Statement {
    pub(super) words: Vec<String>,
    pub(super) block: Vec<Statement>,
    /// Whether the import has acted on the statement.
    is_used: AtomicBool,
}

impl Statement {
    fn is_empty(&self) -> bool {
        self.words.is_empty() && self.block.is_empty()
    }

    pub(super) fn mark_used(&self) {
        self.is_used.store(true, Relaxed);
    }

    /// Describes the nested statements that are not marked as used, except zones. It quotes no values, which
    /// may be secrets.
    pub(super) fn unused(&self) -> Vec<String> {
        let mut descriptions = Vec::new();
        for statement in self
            .block
            .iter()
            .filter(|statement| !statement.has_keyword("zone"))
        {
            let is_definition = statement.has_keyword(DEFINITIONS) && !statement.word(1).is_empty();
            let label = if is_definition {
                format!("{} `{}`", statement.word(0), statement.word(1))
            } else {
                statement.word(0).to_owned()
            };
            if statement.has_keyword("options") {
                descriptions.extend(statement.unused());
            } else if !statement.is_used.load(Relaxed) {
                descriptions.push(label);
            } else if statement.has_keyword(GROUPS) {
                descriptions.extend(
                    statement
                        .unused()
                        .iter()
                        .map(|inner| format!("{inner} in {label}")),
                );
            }
        }
        descriptions
    }

    /// Returns the word at `index`, or an empty string if there is none. Word 0 is the keyword.
    pub(super) fn word(&self, index: usize) -> &str {
        self.words.get(index).map_or("", String::as_str)
    }

    /// Returns whether the first word is one of the space-separated `keywords`.
    pub(super) fn has_keyword(&self, keywords: &str) -> bool {
        keywords
            .split(' ')
            .any(|keyword| keyword.eq_ignore_ascii_case(self.word(0)))
    }

    /// Returns the word that follows `keyword`.
    pub(super) fn word_after(&self, keyword: &str) -> Option<&str> {
        let position = self
            .words
            .iter()
            .position(|word| word.eq_ignore_ascii_case(keyword))?;
        Some(self.word(position + 1))
    }

    /// Returns the nested statements that start with one of `keywords`, without marking them as used.
    pub(super) fn find_all(&self, keywords: &'static str) -> impl Iterator<Item = &Self> {
        self.block
            .iter()
            .filter(move |statement| statement.has_keyword(keywords))
    }

    /// Returns the first nested statement that starts with one of `keywords`, and marks it as used.
    pub(super) fn get(&self, keywords: &'static str) -> Option<&Self> {
        self.find_all(keywords)
            .next()
            .inspect(|statement| statement.mark_used())
    }

    /// Finds the nested statement `KEYWORD NAME`, ignoring case and a trailing dot, and marks it as used.
    pub(super) fn find_named(&self, keywords: &'static str, name: &str) -> Option<&Self> {
        let found = self.find_all(keywords).find(|statement| {
            statement
                .word(1)
                .trim_end_matches('.')
                .eq_ignore_ascii_case(name.trim_end_matches('.'))
        });
        found.inspect(|statement| statement.mark_used())
    }
}

enum Token<'t> {
    Word(&'t str),
    Punctuation(char),
}

fn skip_whitespace_and_comments(rest: &mut &str) -> Result<()> {
    loop {
        *rest = rest
            .trim_start_matches(|c: char| c.is_whitespace() || c == hearth_text::BOM || c == DOS_END_OF_FILE);
        if rest.starts_with('#') || rest.starts_with("//") {
            *rest = rest.trim_start_matches(|c| c != '\n');
        } else if let Some(comment) = rest.strip_prefix("/*") {
            let (_, after_comment) = comment.split_once("*/").context("a comment is not closed")?;
            *rest = after_comment;
        } else {
            return Ok(());
        }
    }
}

/// Returns the index of the first `"` in `text` that no backslash escapes.
fn find_closing_quote(text: &str) -> Option<usize> {
    let mut is_escaped = false;
    for (index, c) in text.char_indices() {
        if c == '"' && !is_escaped {
            return Some(index);
        }
        is_escaped = c == '\\' && !is_escaped;
    }
    None
}

/// Returns the length of the unquoted word at the start of `text`.
fn unquoted_word_len(text: &str) -> usize {
    for (index, c) in text.char_indices() {
        let starts_comment = c == '#' || matches!(text.get(index..index + 2), Some("//" | "/*"));
        if starts_comment || c.is_whitespace() || matches!(c, '{' | '}' | ';' | '"' | '!') {
            return index;
        }
    }
    text.len()
}

/// Consumes the next token of `rest`, skipping whitespace and comments.
fn next_token<'t>(rest: &mut &'t str) -> Result<Option<Token<'t>>> {
    skip_whitespace_and_comments(rest)?;
    let text = *rest;
    let (token, length) = match text.chars().next() {
        None => return Ok(None),
        Some(mark @ ('{' | '}' | ';')) => (Token::Punctuation(mark), 1),
        Some('!') => (Token::Word("!"), 1),
        Some('"') => {
            let after_quote = &text[1..];
            let word_len = find_closing_quote(after_quote).context("a quote is not closed")?;
            // The token's length includes both quotes.
            (Token::Word(&after_quote[..word_len]), word_len + 2)
        }
        Some(_) => {
            let word = &text[..unquoted_word_len(text)];
            ensure!(
                word.is_ascii(),
                "a word has a typographic quote or another character that is not ASCII; type it again"
            );
            (Token::Word(word), word.len())
        }
    };
    *rest = &text[length..];
    Ok(Some(token))
}

/// The directories against which BIND resolves file names.
pub(super) struct Paths {
    /// The base of absolute paths: a chroot, or a copy of the server's files.
    pub(super) root: Option<PathBuf>,
    /// The base of relative paths: BIND's working directory, or the candidates for it if it is unknown.
    pub(super) directories: Vec<PathBuf>,
}

impl Paths {
    /// Returns the first candidate for the working directory in which `name` exists, or else the first of all.
    pub(super) fn directory_of(&self, name: &str) -> &Path {
        let has_name = |directory: &&PathBuf| {
            let path = directory.join(name);
            let has_match =
                || glob::glob(&path.to_string_lossy()).is_ok_and(|mut files| files.next().is_some());
            path.exists() || (name.contains(WILDCARDS) && has_match())
        };
        let directory = self
            .directories
            .iter()
            .find(has_name)
            .or(self.directories.first());
        directory.map_or(Path::new("."), PathBuf::as_path)
    }

    pub(super) fn resolve(&self, name: &str) -> PathBuf {
        resolve(self.root.as_deref(), self.directory_of(name), name)
    }
}

/// What must end a list of statements.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Terminator {
    ClosingBrace,
    EndOfFile,
}

struct Reader {
    paths: Paths,
    remaining_bytes: usize,
}

/// Reads `file` and the files that it includes. Returns a statement without words whose block is the whole
/// configuration, and the directories against which its file names are resolved.
///
/// `start_directory` is the working directory in which BIND starts, which a `directory` option changes.
pub(super) fn read(
    file: &Path,
    root: Option<PathBuf>,
    start_directory: Option<&Path>,
) -> Result<(Statement, Paths)> {
    let current_directory = Path::new(".");
    let directories = match start_directory {
        Some(directory) => vec![resolve(
            root.as_deref(),
            current_directory,
            &directory.to_string_lossy(),
        )],
        None => {
            // In a chroot, BIND starts at the root. Otherwise it is often started beside its configuration.
            let beside_file = current_directory.join(file.parent().unwrap_or(current_directory));
            root.iter().cloned().chain([beside_file]).collect()
        }
    };
    let mut reader = Reader {
        paths: Paths { root, directories },
        remaining_bytes: MAX_TOTAL_BYTES,
    };
    let depth = 0;
    let block = reader.read_file(file, depth, TOP_LEVEL)?;
    let config = Statement {
        block,
        ..Statement::default()
    };
    Ok((config, reader.paths))
}

/// Returns whether only `;` may follow the block of `statement`. This does not hold for all statements:
/// `inet` in `controls`, for example, has several blocks with words between them.
fn ends_with_its_block(statement: &Statement, parent: &str) -> bool {
    let is_top_level = parent == TOP_LEVEL;
    let is_zone_option = parent.eq_ignore_ascii_case("zone");
    let is_definition_in_view = statement.has_keyword("zone key") && parent.eq_ignore_ascii_case("view");
    let is_access_rule = statement.word(0).starts_with("allow-");
    is_top_level || is_zone_option || is_definition_in_view || is_access_rule
}

impl Reader {
    fn read_file(&mut self, path: &Path, depth: usize, parent: &str) -> Result<Vec<Statement>> {
        let text = text_file::read_lossy("configuration file", path, MAX_TOTAL_BYTES as u64)?;
        let text = text.replace("\r\n", "\n").replace('\r', "\n");
        let remaining = self.remaining_bytes.checked_sub(text.len().max(MIN_FILE_BYTES));
        self.remaining_bytes = remaining
            .with_context(|| format!("the configuration is larger than {} MiB", MAX_TOTAL_BYTES >> 20))?;
        let mut rest = text.as_str();
        self.parse_block(&mut rest, depth, parent, Terminator::EndOfFile)
            .with_context(|| {
                let consumed = &text[..text.len() - rest.len()];
                let line = 1 + consumed.matches('\n').count();
                format!("`{}`, line {line}", path.display())
            })
    }

    fn read_include(&mut self, name: &str, depth: usize, parent: &str) -> Result<Vec<Statement>> {
        let path = self.paths.resolve(name);
        let files: Vec<_> = if name.contains(WILDCARDS) {
            glob::glob(&path.to_string_lossy())?.collect::<Result<_, _>>()?
        } else if path.try_exists()? {
            vec![path.clone()]
        } else {
            vec![]
        };
        ensure!(
            !files.is_empty(),
            "`{}` does not exist; {MISSING_FILE_ADVICE}",
            path.display()
        );
        let mut statements = Vec::new();
        for file in &files {
            statements.extend(self.read_file(file, depth, parent)?);
        }
        Ok(statements)
    }

    /// Parses statements up to `terminator`.
    /// `parent` is the keyword of the enclosing statement, or [`TOP_LEVEL`].
    fn parse_block(
        &mut self,
        rest: &mut &str,
        depth: usize,
        parent: &str,
        terminator: Terminator,
    ) -> Result<Vec<Statement>> {
        ensure!(
            depth < MAX_DEPTH,
            "blocks and includes are nested more than {MAX_DEPTH} deep"
        );
        let mut block = Vec::new();
        let mut current = Statement::default();
        let mut has_block = false;
        loop {
            match next_token(rest)? {
                // Without this check, a missing semicolon would merge two zones or two access rules.
                Some(Token::Word(_)) if has_block && ends_with_its_block(&current, parent) => {
                    bail!("`;` is missing")
                }
                Some(Token::Word(word)) => current.words.push(word.to_owned()),
                Some(Token::Punctuation('{')) => {
                    // A nested list has no keyword. It gets a made-up one, so that its contents are not
                    // taken for top-level statements.
                    let keyword = current.words.first().map_or("list", String::as_str);
                    let inner = self.parse_block(rest, depth + 1, keyword, Terminator::ClosingBrace)?;
                    current.block.extend(inner);
                    has_block = true;
                }
                Some(Token::Punctuation(';')) => {
                    let statement = std::mem::take(&mut current);
                    let takes_one_word = statement.has_keyword("include directory")
                        || (statement.has_keyword("type file") && parent.eq_ignore_ascii_case("zone"));
                    ensure!(
                        !takes_one_word || (statement.words.len() == 2 && !has_block),
                        "`;` or a value is missing"
                    );
                    // `directory` takes effect at once, so it applies to the includes that follow.
                    if statement.has_keyword("directory") && parent.eq_ignore_ascii_case("options") {
                        self.paths.directories = vec![self.paths.resolve(statement.word(1))];
                        statement.mark_used();
                    }
                    if statement.has_keyword("include") {
                        block.extend(self.read_include(statement.word(1), depth + 1, parent)?);
                    } else if !statement.is_empty() {
                        block.push(statement);
                    }
                    has_block = false;
                }
                Some(Token::Punctuation(_closing_brace)) => {
                    ensure!(current.is_empty(), "`;` is missing");
                    ensure!(terminator == Terminator::ClosingBrace, "unexpected `}}`");
                    return Ok(block);
                }
                None => {
                    ensure!(current.is_empty(), "`;` is missing");
                    ensure!(
                        terminator == Terminator::EndOfFile,
                        "`}}` is missing; the file may be incomplete"
                    );
                    return Ok(block);
                }
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Parses `text` as the file `main`, under a root in which `/d/a.conf` defines the zone `a`.
    pub(in super::super) fn parse(text: &str) -> Result<Statement> {
        let root = tempfile::tempdir()?;
        std::fs::create_dir(root.path().join("d"))?;
        std::fs::write(root.path().join("d/a.conf"), "zone a { };")?;
        std::fs::write(root.path().join("main"), text)?;
        let (config, _paths) = read(&root.path().join("main"), Some(root.path().to_owned()), None)?;
        Ok(config)
    }

    #[test]
    fn comments_and_includes_are_resolved() {
        let plain = parse("options { directory /d; }; zone a {};").unwrap();
        for text in [
            // A byte order mark, all three kinds of comment, mixed line ends and a relative include.
            "\u{feff}# x;\roptions{/* }; */directory\"/d\";};// \"\r\ninclude \"a.conf\";",
            // A comment directly after a word, and an absolute include with a wildcard.
            "options { directory /d// x\n; }; include \"/d/*.conf\";",
        ] {
            assert_eq!(format!("{:?}", parse(text).unwrap()), format!("{plain:?}"));
        }
    }

    #[test]
    fn syntax_errors_are_reported_with_their_line() {
        for (text, expected) in [
            ("zone a { }\nzone b { };", "line 2: `;` is missing"),
            (
                "zone a { file f\nallow-query { none; }; };",
                "line 2: `;` or a value",
            ),
            ("zone a {\ntype master;", "line 2: `}` is missing"),
            ("zone \"a {};", "a quote is not closed"),
            ("zone “a” {};", "typographic"),
            // The file includes itself.
            ("include \"main\";", "nested more than"),
            ("include \"/none\";", "give --root"),
        ] {
            let error = format!("{:#}", parse(text).unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }
}
