//! Splits a zone file into entries and tokens. Handles quotes, escapes, comments, and parentheses that span
//! several lines.

use crate::{rdata_format::Token, text::decode_escape, zonefile::OffsetError};

/// Maximum number of tokens in one entry. No valid record has this many.
const MAX_TOKENS_PER_ENTRY: usize = 1 << 17;

/// One record or directive: a line, or several lines joined by parentheses.
pub(crate) struct Entry<'t> {
    /// Never empty.
    pub(crate) tokens: Vec<Token<'t>>,
    /// Whether the entry starts with whitespace, which means that it has the previous entry's owner.
    pub(crate) is_indented: bool,
    /// Byte offset at which the entry starts.
    pub(crate) start: usize,
    /// Byte offset at which the entry ends.
    pub(crate) end: usize,
    /// The 1-based number of the entry's first line.
    pub(crate) line: usize,
}

pub(crate) struct Lexer<'t> {
    text: &'t str,
    offset: usize,
    line: usize,
}

/// Accepted as whitespace, because text copied from a web page contains it.
const NO_BREAK_SPACE: &[u8] = "\u{a0}".as_bytes();
/// Skipped at the start of any entry, because it can appear in the middle of concatenated files.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// Lines that start with `#` or `//` are comments in other formats, but not in a zone file. Such a line
/// becomes an entry with this one token, so that the parser can skip it with a note.
pub(crate) const FOREIGN_COMMENT: &str = "#";

impl<'t> Lexer<'t> {
    pub(crate) fn new(text: &'t str) -> Self {
        Self {
            text,
            offset: 0,
            line: 1,
        }
    }

    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.offset).copied()
    }

    fn rest(&self) -> &'t [u8] {
        self.text.as_bytes().get(self.offset..).unwrap_or(&[])
    }

    /// Returns the next non-empty entry, or `None` at the end of the input.
    pub(crate) fn next_entry(&mut self) -> Result<Option<Entry<'t>>, OffsetError> {
        let mut start = self.offset;
        let mut line = self.line;
        let mut open_paren_offset = 0;
        let mut paren_depth = 0_usize;
        let mut tokens = Vec::new();
        while let Some(byte) = self.peek() {
            match byte {
                b' ' | b'\t' | b'\r' | b'\x0c' => self.offset += 1,
                b';' => self.skip_comment(),
                b'\n' if paren_depth == 0 && !tokens.is_empty() => break,
                b'\n' => {
                    self.offset += 1;
                    self.line += 1;
                    if paren_depth == 0 {
                        // The line had no tokens, so the entry starts on the next line at the earliest.
                        start = self.offset;
                        line = self.line;
                    }
                }
                b'(' => {
                    if paren_depth == 0 {
                        open_paren_offset = self.offset;
                    }
                    paren_depth += 1;
                    self.offset += 1;
                }
                b')' if paren_depth == 0 => {
                    return Err(OffsetError::new(self.offset, "there is no `(` for this `)`"));
                }
                b')' => {
                    paren_depth -= 1;
                    self.offset += 1;
                }
                b'"' => tokens.push(self.read_quoted()?),
                _ if self.rest().starts_with(NO_BREAK_SPACE) => self.offset += NO_BREAK_SPACE.len(),
                _ if self.offset == start && self.rest().starts_with(BYTE_ORDER_MARK) => {
                    self.offset += BYTE_ORDER_MARK.len();
                    start = self.offset;
                }
                _ if self.offset == start && (byte == b'#' || self.rest().starts_with(b"//")) => {
                    tokens.push(Token {
                        raw: FOREIGN_COMMENT,
                        bytes: Vec::new(),
                        offset: start,
                        is_pair: false,
                        is_quoted: false,
                    });
                    self.skip_comment();
                }
                _ => tokens.push(self.read_word()?),
            }
            if tokens.len() > MAX_TOKENS_PER_ENTRY {
                return Err(OffsetError::new(
                    start,
                    format!("a record has at most {MAX_TOKENS_PER_ENTRY} words"),
                ));
            }
        }
        if paren_depth > 0 {
            return Err(OffsetError::new(open_paren_offset, "this `(` is never closed"));
        }
        if tokens.is_empty() {
            return Ok(None);
        }

        let entry_text = self.text.as_bytes().get(start..).unwrap_or(&[]);
        let is_indented = matches!(entry_text, [b' ' | b'\t', ..]) || entry_text.starts_with(NO_BREAK_SPACE);
        Ok(Some(Entry {
            tokens,
            is_indented,
            start,
            end: self.offset,
            line,
        }))
    }

    fn skip_comment(&mut self) {
        while self.peek().is_some_and(|byte| byte != b'\n') {
            self.offset += 1;
        }
    }

    fn read_quoted(&mut self) -> Result<Token<'t>, OffsetError> {
        let quote_offset = self.offset;
        self.offset += 1;
        let start = self.offset;
        let mut bytes = Vec::new();
        loop {
            match self.peek() {
                None | Some(b'\n') => {
                    return Err(OffsetError::new(
                        quote_offset,
                        "this quote is not closed on its line",
                    ));
                }
                Some(b'"') => break,
                Some(byte) => self.consume_byte(byte, &mut bytes)?,
            }
        }
        let raw = self.text.get(start..self.offset).unwrap_or("");
        self.offset += 1;
        Ok(Token {
            raw,
            bytes,
            offset: quote_offset,
            is_pair: false,
            is_quoted: true,
        })
    }

    /// Reads an unquoted word, or a `key="value"` pair as in the parameters of an SVCB record.
    fn read_word(&mut self) -> Result<Token<'t>, OffsetError> {
        let start = self.offset;
        let mut bytes = Vec::new();
        let mut is_pair = false;
        let starts_with_typographic_quote = ["“", "”", "„"]
            .iter()
            .any(|quote| self.rest().starts_with(quote.as_bytes()));
        if starts_with_typographic_quote {
            return Err(OffsetError::new(
                start,
                "this is a typographic quotation mark; write `\"`",
            ));
        }
        while let Some(byte) = self.peek() {
            let word_so_far = self.text.as_bytes().get(start..self.offset).unwrap_or(&[]);
            match byte {
                b' ' | b'\t' | b'\r' | b'\n' | b';' | b'(' | b')' => break,
                b'"' if word_so_far.ends_with(b"=") => {
                    bytes.extend(self.read_quoted()?.bytes);
                    is_pair = true;
                    break;
                }
                b'"' => break,
                _ if self.rest().starts_with(NO_BREAK_SPACE) => break,
                byte => self.consume_byte(byte, &mut bytes)?,
            }
        }
        Ok(Token {
            raw: self.text.get(start..self.offset).unwrap_or(""),
            bytes,
            offset: start,
            is_pair,
            is_quoted: false,
        })
    }

    /// Consumes one byte or escape sequence and appends its value to `bytes`.
    fn consume_byte(&mut self, byte: u8, bytes: &mut Vec<u8>) -> Result<(), OffsetError> {
        match byte {
            b'\\' => {
                let after_backslash = self.text.as_bytes().get(self.offset + 1..).unwrap_or(&[]);
                let reason = "`\\` must be followed by a character or three digits up to 255";
                let (value, escape_len) =
                    decode_escape(after_backslash).ok_or_else(|| OffsetError::new(self.offset, reason))?;
                bytes.push(value);
                self.offset += 1 + escape_len;
            }
            // All ASCII control characters except tab and line feed.
            0..=8 | 11..=31 | 127 => {
                return Err(OffsetError::new(
                    self.offset,
                    "a control character is written as `\\` and three digits",
                ));
            }
            other => {
                bytes.push(other);
                self.offset += 1;
            }
        }
        Ok(())
    }
}
