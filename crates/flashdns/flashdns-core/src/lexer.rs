//! Splits a zone file into entries and tokens. Handles quotes, escapes, comments, and parentheses that span
//! several lines.

use crate::{form::Token, text::escape, zonefile::Fault};

/// Maximum number of tokens in one entry. No valid record has this many.
const MAX_WORDS: usize = 1 << 17;

/// One record or directive: a line, or several lines joined by parentheses.
pub(crate) struct Entry<'t> {
    /// Never empty.
    pub(crate) tokens: Vec<Token<'t>>,
    /// Whether the entry starts with whitespace, which means that it has the previous entry's owner.
    pub(crate) is_indented: bool,
    /// Byte offset at which the entry starts.
    pub(crate) at: usize,
    /// Byte offset at which the entry ends.
    pub(crate) end: usize,
    /// The 1-based number of the entry's first line.
    pub(crate) line: usize,
}

pub(crate) struct Lexer<'t> {
    text: &'t str,
    at: usize,
    line: usize,
}

/// Accepted as whitespace, because text copied from a web page contains it.
const NO_BREAK_SPACE: &[u8] = "\u{a0}".as_bytes();
/// Skipped at the start of any entry, because it can appear in the middle of concatenated files.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// The single token of an entry for a line that starts with `#` or `//`, which are not zone file comments.
pub(crate) const FOREIGN_COMMENT: &str = "#";

impl<'t> Lexer<'t> {
    pub(crate) fn new(text: &'t str) -> Self {
        Self { text, at: 0, line: 1 }
    }

    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.at).copied()
    }

    fn rest(&self) -> &'t [u8] {
        self.text.as_bytes().get(self.at..).unwrap_or(&[])
    }

    /// Returns the next non-empty entry, or `None` at the end of the input.
    pub(crate) fn entry(&mut self) -> Result<Option<Entry<'t>>, Fault> {
        let mut start = self.at;
        let mut line = self.line;
        let mut opened = 0;
        let mut depth = 0_usize;
        let mut tokens = Vec::new();
        while let Some(byte) = self.peek() {
            match byte {
                b' ' | b'\t' | b'\r' | b'\x0c' => self.at += 1,
                b';' => self.skip_comment(),
                b'\n' if depth == 0 && !tokens.is_empty() => break,
                b'\n' => {
                    self.at += 1;
                    self.line += 1;
                    if depth == 0 {
                        start = self.at;
                        line = self.line;
                    }
                }
                b'(' => {
                    if depth == 0 {
                        opened = self.at;
                    }
                    depth += 1;
                    self.at += 1;
                }
                b')' if depth == 0 => return Err(Fault::new(self.at, "there is no `(` for this `)`")),
                b')' => {
                    depth -= 1;
                    self.at += 1;
                }
                b'"' => tokens.push(self.quoted()?),
                _ if self.rest().starts_with(NO_BREAK_SPACE) => self.at += NO_BREAK_SPACE.len(),
                _ if self.at == start && self.rest().starts_with(BYTE_ORDER_MARK) => {
                    self.at += BYTE_ORDER_MARK.len();
                    start = self.at;
                }
                _ if self.at == start && (byte == b'#' || self.rest().starts_with(b"//")) => {
                    tokens.push(Token {
                        raw: FOREIGN_COMMENT,
                        bytes: Vec::new(),
                        at: start,
                        is_pair: false,
                        is_quoted: false,
                    });
                    self.skip_comment();
                }
                _ => tokens.push(self.word()?),
            }
            if tokens.len() > MAX_WORDS {
                return Err(Fault::new(
                    start,
                    format!("a record has at most {MAX_WORDS} words"),
                ));
            }
        }
        if depth > 0 {
            return Err(Fault::new(opened, "this `(` is never closed"));
        }
        let first = self.text.as_bytes().get(start..).unwrap_or(&[]);
        let entry = Entry {
            at: start,
            end: self.at,
            line,
            is_indented: matches!(first, [b' ' | b'\t', ..]) || first.starts_with(NO_BREAK_SPACE),
            tokens,
        };
        Ok((!entry.tokens.is_empty()).then_some(entry))
    }

    fn skip_comment(&mut self) {
        while self.peek().is_some_and(|byte| byte != b'\n') {
            self.at += 1;
        }
    }

    fn quoted(&mut self) -> Result<Token<'t>, Fault> {
        let opened = self.at;
        self.at += 1;
        let start = self.at;
        let mut bytes = Vec::new();
        loop {
            match self.peek() {
                None | Some(b'\n') => return Err(Fault::new(opened, "this quote is not closed on its line")),
                Some(b'"') => break,
                Some(byte) => self.take(byte, &mut bytes)?,
            }
        }
        let raw = self.text.get(start..self.at).unwrap_or("");
        self.at += 1;
        Ok(Token {
            raw,
            bytes,
            at: opened,
            is_pair: false,
            is_quoted: true,
        })
    }

    fn word(&mut self) -> Result<Token<'t>, Fault> {
        let start = self.at;
        let mut bytes = Vec::new();
        let mut is_pair = false;
        if ["“", "”", "„"]
            .iter()
            .any(|quote| self.rest().starts_with(quote.as_bytes()))
        {
            return Err(Fault::new(
                start,
                "this is a typographic quotation mark; write `\"`",
            ));
        }
        while let Some(byte) = self.peek() {
            let before = self.at.checked_sub(1).and_then(|at| self.text.as_bytes().get(at));
            match byte {
                b' ' | b'\t' | b'\r' | b'\n' | b';' | b'(' | b')' => break,
                b'"' if self.at > start && before == Some(&b'=') => {
                    bytes.extend(self.quoted()?.bytes);
                    is_pair = true;
                    break;
                }
                b'"' => break,
                _ if self.rest().starts_with(NO_BREAK_SPACE) => break,
                byte => self.take(byte, &mut bytes)?,
            }
        }
        Ok(Token {
            raw: self.text.get(start..self.at).unwrap_or(""),
            bytes,
            at: start,
            is_pair,
            is_quoted: false,
        })
    }

    /// Consumes one byte or escape sequence and appends its value to `bytes`.
    fn take(&mut self, byte: u8, bytes: &mut Vec<u8>) -> Result<(), Fault> {
        match byte {
            b'\\' => {
                let behind = self.text.as_bytes().get(self.at + 1..).unwrap_or(&[]);
                let reason = "`\\` must be followed by a character or three digits up to 255";
                let (value, used) = escape(behind).ok_or_else(|| Fault::new(self.at, reason))?;
                bytes.push(value);
                self.at += 1 + used;
            }
            0..=8 | 11..=31 | 127 => {
                return Err(Fault::new(
                    self.at,
                    "a control character is written as `\\` and three digits",
                ));
            }
            other => {
                bytes.push(other);
                self.at += 1;
            }
        }
        Ok(())
    }
}
