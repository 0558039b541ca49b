//! Splits SQL into tokens as PostgreSQL, MySQL, MariaDB and SQLite do, without allocating.
//!
//! The tokens can depend on the server. For example, `'a\'` is a complete string only if the session has disabled
//! backslash escapes, and only MariaDB executes the comment `/*M! … */`. Querying the server would cost a round trip,
//! so callers check each possible [reading](Tokens::readings).
//!
//! The crate `sqlparser` has a tokenizer, but version 0.64 takes 11 CPU seconds to build, an eighth of this crate's
//! time. It also skips `/*M! … */`, and ignores the version in `/*!80000 … */`.

use std::iter::Take;

use crate::db::Dialect;

/// The oldest supported servers, as their comments write the version.
const OLDEST_MYSQL: u32 = 80_400;
const OLDEST_MARIADB: u32 = 101_100;

/// A part of a statement. Quoted text lacks its delimiters, but keeps its escapes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Token<'s> {
    /// A keyword, an unquoted name, a number, a parameter such as `$1`, or one punctuation character.
    Word(&'s str),
    /// A quoted name. On MySQL, text in double quotes can also be a string.
    Name(&'s str),
    /// PostgreSQL's `U&"…"`, whose escapes can spell any name.
    UnicodeName,
    Text(&'s str),
    /// PostgreSQL's `$tag$…$tag$`.
    DollarText(&'s str),
}

impl<'s> Token<'s> {
    /// Returns whether this is the unquoted `word`, in any case.
    pub(crate) fn is(self, word: &str) -> bool {
        matches!(self, Self::Word(text) if text.eq_ignore_ascii_case(word))
    }

    pub(crate) fn is_any(self, words: &[&str]) -> bool {
        words.iter().any(|word| self.is(word))
    }

    /// Returns the text of a token that can be a name.
    pub(crate) fn name(self) -> Option<&'s str> {
        match self {
            Self::Word(text) | Self::Name(text) => Some(text),
            _ => None,
        }
    }

    /// Like [`is`](Self::is), but also accepts quotes.
    pub(super) fn is_name(self, name: &str) -> bool {
        self.name().is_some_and(|text| text.eq_ignore_ascii_case(name))
    }
}

/// The reason why the tokens have ended early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// A quote or a comment is not closed, so a server with this reading rejects the statement.
    Unterminated,
    /// An executable comment contains a semicolon or another comment, or two such comments need different future
    /// versions. The server might accept the statement.
    Unsupported,
}

/// The server whose executable comments are read as code.
#[derive(Clone, Copy, Debug)]
struct Server {
    is_mariadb: bool,
    /// The server also executes the comments that the oldest supported version skips.
    is_newer: bool,
}

const SERVERS: [Server; 4] = [
    Server { is_mariadb: true, is_newer: false },
    Server { is_mariadb: true, is_newer: true },
    Server { is_mariadb: false, is_newer: false },
    Server { is_mariadb: false, is_newer: true },
];

/// The tokens of one reading, without whitespace and comments.
#[derive(Clone, Debug)]
pub(crate) struct Tokens<'s> {
    rest: &'s str,
    dialect: Dialect,
    /// The quotes inside which a backslash escapes the next character.
    escaping_quotes: &'static [u8],
    server: Server,
    /// The version in an earlier comment that only a newer server executes.
    newer_version: Option<u32>,
    is_in_executable_comment: bool,
    /// The previous token was `E'…'`, which PostgreSQL continues in a string on the next line.
    follows_escape_string: bool,
    failure: Option<Failure>,
}

/// The remaining tokens of one statement, without its semicolon.
pub(super) type StatementTokens<'s> = Take<Tokens<'s>>;

impl<'s> Tokens<'s> {
    /// Returns each way in which a server could read `sql`. The first is that of the default settings.
    pub(crate) fn readings(sql: &'s str, dialect: Dialect) -> impl Iterator<Item = Self> {
        let modes: &'static [&'static str] = match dialect {
            // The second is `standard_conforming_strings = off`.
            Dialect::Postgres => &["", "'"],
            // The others are `ANSI_QUOTES` and `NO_BACKSLASH_ESCAPES`.
            Dialect::MySql => &["'\"", "'", ""],
            Dialect::Sqlite => &[""],
        };
        let mode_count = if sql.contains('\\') { modes.len() } else { 1 };
        let server_count = if dialect == Dialect::MySql && sql.contains('!') { SERVERS.len() } else { 1 };
        modes.iter().copied().take(mode_count).flat_map(move |quotes| {
            SERVERS.into_iter().take(server_count).map(move |server| Self {
                rest: sql,
                dialect,
                escaping_quotes: quotes.as_bytes(),
                server,
                newer_version: None,
                is_in_executable_comment: false,
                follows_escape_string: false,
                failure: None,
            })
        })
    }

    /// Returns the next statement, unless the input ends or cannot be tokenized.
    pub(super) fn next_statement(&mut self) -> Option<StatementTokens<'s>> {
        let start = self.clone();
        let length = self.by_ref().take_while(|token| !token.is(";")).count();
        (!start.rest.is_empty() && self.failure.is_none()).then(|| start.take(length))
    }

    pub(super) fn failure(&self) -> Option<Failure> {
        self.failure
    }

    fn read(&mut self) -> Result<Option<Token<'s>>, Failure> {
        self.skip_whitespace_and_comments()?;
        let follows_escape_string = std::mem::take(&mut self.follows_escape_string);
        let token = match (self.dialect, self.rest.as_bytes()) {
            (_, []) if self.is_in_executable_comment => return Err(Failure::Unterminated),
            (_, []) => return Ok(None),
            (_, [b';', ..]) if self.is_in_executable_comment => return Err(Failure::Unsupported),
            (Dialect::Postgres, [b'e' | b'E', b'\'', ..]) => {
                self.advance(1);
                self.follows_escape_string = true;
                Token::Text(self.read_quoted(b'\'')?)
            }
            (_, [b'\'', ..]) => {
                self.follows_escape_string = follows_escape_string;
                Token::Text(self.read_quoted(b'\'')?)
            }
            (Dialect::Postgres, [b'u' | b'U', b'&', b'"', ..]) => {
                self.advance(2);
                self.read_quoted(b'"')?;
                Token::UnicodeName
            }
            (_, [b'"', ..]) => Token::Name(self.read_quoted(b'"')?),
            (Dialect::MySql | Dialect::Sqlite, [b'`', ..]) => Token::Name(self.read_quoted(b'`')?),
            (Dialect::Sqlite, [b'[', ..]) => Token::Name(self.read_quoted(b']')?),
            (Dialect::Postgres, [b'$', b'0'..=b'9', ..] | [b'0'..=b'9', ..]) => {
                Token::Word(self.advance(self.span(|byte| byte.is_ascii_digit())))
            }
            (Dialect::Postgres, [b'$', ..]) => self.read_dollar_quoted()?,
            (_, [first, ..]) if is_in_word(*first) => Token::Word(self.advance(self.span(is_in_word))),
            _ => Token::Word(self.advance(1)),
        };
        Ok(Some(token))
    }

    /// Returns the length of the next byte and of the accepted ones after it.
    fn span(&self, accept: impl Fn(u8) -> bool) -> usize {
        1 + self.rest.bytes().skip(1).take_while(|byte| accept(*byte)).count()
    }

    /// Consumes and returns `length` bytes.
    fn advance(&mut self, length: usize) -> &'s str {
        let (text, rest) = self.rest.split_at_checked(length).unwrap_or((self.rest, ""));
        self.rest = rest;
        text
    }

    /// Consumes an opening quote, and the text up to and including `close`.
    fn read_quoted(&mut self, close: u8) -> Result<&'s str, Failure> {
        let has_escapes = self.follows_escape_string || self.escaping_quotes.contains(&close);
        self.advance(1);
        let mut bytes = self.rest.bytes().enumerate().peekable();
        while let Some((index, byte)) = bytes.next() {
            if byte == b'\\' && has_escapes {
                bytes.next();
            } else if byte == close && bytes.next_if(|&(_, next)| next == close).is_none() {
                let text = self.advance(index);
                self.advance(1);
                return Ok(text);
            }
        }
        Err(Failure::Unterminated)
    }

    fn read_dollar_quoted(&mut self) -> Result<Token<'s>, Failure> {
        let tag_end = self.span(|byte| byte != b'$' && is_in_word(byte));
        if self.rest.as_bytes().get(tag_end) != Some(&b'$') {
            return Ok(Token::Word(self.advance(1)));
        }
        let delimiter = self.advance(tag_end + 1);
        let (text, rest) = self.rest.split_once(delimiter).ok_or(Failure::Unterminated)?;
        self.rest = rest;
        Ok(Token::DollarText(text))
    }

    fn skip_whitespace_and_comments(&mut self) -> Result<(), Failure> {
        let is_mysql = self.dialect == Dialect::MySql;
        loop {
            match self.rest.as_bytes() {
                [b' ' | b'\t'..=b'\r', ..] => {
                    self.advance(1);
                }
                // MySQL reads `1--1` as a subtraction.
                [b'-', b'-', next, ..] if is_mysql && *next != b' ' && !next.is_ascii_control() => return Ok(()),
                [b'-', b'-', ..] => self.skip_line(),
                [b'#', ..] if is_mysql => self.skip_line(),
                [b'/', b'*', ..] => self.open_comment()?,
                [b'*', b'/', ..] if self.is_in_executable_comment => {
                    self.advance(2);
                    self.is_in_executable_comment = false;
                }
                _ => return Ok(()),
            }
        }
    }

    fn skip_line(&mut self) {
        let is_postgres = self.dialect == Dialect::Postgres;
        self.advance(self.span(|byte| !(byte == b'\n' || (is_postgres && byte == b'\r'))));
    }

    /// Skips a block comment, or only its opening if the server executes it.
    fn open_comment(&mut self) -> Result<(), Failure> {
        if self.is_in_executable_comment {
            return Err(Failure::Unsupported);
        }
        self.advance(2);
        let is_for_mariadb = self.rest.starts_with("M!");
        let is_conditional = self.dialect == Dialect::MySql && (is_for_mariadb || self.rest.starts_with('!'));
        if is_conditional {
            self.advance(1 + usize::from(is_for_mariadb));
            let digits = self.rest.bytes().take(6).take_while(u8::is_ascii_digit).count();
            let version = if digits < 5 { 0 } else { self.advance(digits).parse().unwrap_or(0) };
            if self.check_version(version, is_for_mariadb)? {
                self.is_in_executable_comment = true;
                return Ok(());
            }
        }
        let mut rest = self.rest.as_bytes();
        let mut depth = 1_usize;
        while depth > 0 {
            rest = match rest {
                [b'/', b'*', ..] if is_conditional => return Err(Failure::Unsupported),
                [b'/', b'*', tail @ ..] if self.dialect == Dialect::Postgres => {
                    depth += 1;
                    tail
                }
                [b'*', b'/', tail @ ..] => {
                    depth -= 1;
                    tail
                }
                [_, tail @ ..] => tail,
                [] => return Err(Failure::Unterminated),
            };
        }
        self.advance(self.rest.len() - rest.len());
        Ok(())
    }

    /// Returns whether the server executes a comment with this version.
    fn check_version(&mut self, version: u32, is_for_mariadb: bool) -> Result<bool, Failure> {
        let (is_ignored, oldest) = if self.server.is_mariadb {
            // These are the versions of MySQL since 5.7.
            (!is_for_mariadb && (50_700..100_000).contains(&version), OLDEST_MARIADB)
        } else {
            (is_for_mariadb, OLDEST_MYSQL)
        };
        if is_ignored || version <= oldest {
            return Ok(!is_ignored);
        }
        // No reading describes a server between two such versions.
        if *self.newer_version.get_or_insert(version) == version {
            Ok(self.server.is_newer)
        } else {
            Err(Failure::Unsupported)
        }
    }
}

impl<'s> Iterator for Tokens<'s> {
    type Item = Token<'s>;

    fn next(&mut self) -> Option<Token<'s>> {
        self.read().unwrap_or_else(|failure| {
            self.failure.get_or_insert(failure);
            self.rest = "";
            None
        })
    }
}

fn is_in_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$' | 0x80..)
}

/// Returns whether the next tokens are the words of `phrase`, which single spaces separate.
pub(super) fn starts_with(tokens: &StatementTokens<'_>, phrase: &str) -> bool {
    let mut tokens = tokens.clone();
    phrase.split(' ').all(|word| tokens.next().is_some_and(|token| token.is(word)))
}

/// Returns whether `phrase` [starts](starts_with) at any token.
pub(super) fn contains(tokens: &StatementTokens<'_>, phrase: &str) -> bool {
    starts_with(tokens, phrase) || with_rest(tokens).any(|(_, rest)| starts_with(&rest, phrase))
}

/// Pairs each token with the tokens after it.
pub(super) fn with_rest<'s>(
    tokens: &StatementTokens<'s>,
) -> impl Iterator<Item = (Token<'s>, StatementTokens<'s>)> + use<'s> {
    let mut tokens = tokens.clone();
    std::iter::from_fn(move || Some((tokens.next()?, tokens.clone())))
}

#[cfg(test)]
mod tests {
    use super::{
        Token::{DollarText, Name, Text, UnicodeName, Word},
        *,
    };

    /// Returns the distinct readings that a server would accept.
    fn read(sql: &str, dialect: Dialect) -> Vec<Vec<Token<'_>>> {
        let mut readings = Vec::new();
        for mut reading in Tokens::readings(sql, dialect) {
            let tokens: Vec<_> = reading.by_ref().collect();
            if reading.failure().is_none() && !readings.contains(&tokens) {
                readings.push(tokens);
            }
        }
        readings
    }

    #[test]
    fn reads_postgres() {
        for (sql, tokens) in [
            ("$$it's$$ $é$ $$ $é$", vec![DollarText("it's"), DollarText(" $$ ")]),
            ("a$$ $1$$b$$ $ c", vec![Word("a$$"), Word("$1"), DollarText("b"), Word("$"), Word("c")]),
            ("/* a /* b */ ' */ c /*! d */ --e\r#", vec![Word("c"), Word("#")]),
            ("E'a\\''\n'\\'' type'b''c'", vec![Text("a\\'"), Text("\\'"), Word("type"), Text("b''c")]),
            (r#"u&"a" "b""\" 'c\'"#, vec![UnicodeName, Name(r#"b""\"#), Text("c\\")]),
        ] {
            assert_eq!(read(sql, Dialect::Postgres), [tokens], "{sql}");
        }
    }

    #[test]
    fn reads_mysql() {
        for (sql, tokens) in [
            ("1--1 -- a\r'\n# '\n$$ --", vec![Word("1"), Word("-"), Word("-"), Word("1"), Word("$$")]),
            (r"/* /* */ `a``\` 'b\''", vec![Name(r"a``\"), Text(r"b\'")]),
            ("/*!a*/ /*!40000'*/'*/ /*!1*/", vec![Word("a"), Text("*/"), Word("1")]),
        ] {
            assert_eq!(read(sql, Dialect::MySql), [tokens], "{sql}");
        }
    }

    #[test]
    fn reads_sqlite() {
        let tokens = [Name("it's"), Name("a"), Text("\\"), Word("b")];
        assert_eq!(read(r"[it's] `a` '\' /* /* */ b --'", Dialect::Sqlite), [tokens]);
    }

    #[test]
    fn has_a_reading_for_each_mode_and_server() {
        assert_eq!(read(r"'\' a --'", Dialect::Postgres), [vec![Text("\\"), Word("a")], vec![Text(r"\' a --")]]);
        assert_eq!(read("'\\' #'\n\"\\\" #\"", Dialect::MySql).len(), 3);
        let servers = [vec![Word("a")], vec![Word("b")], vec![Word("b"), Word("c")]];
        assert_eq!(read("/*M! a */ /*!80000 b */ /*!90000 c */", Dialect::MySql), servers);
    }

    #[test]
    fn reports_unterminated_input() {
        for sql in ["'a''", "\"a", "$a$ $b$", "/* /* */", "/*/", r"E'\'"] {
            assert!(read(sql, Dialect::Postgres).is_empty(), "{sql}");
        }
        assert!(read("/*! a", Dialect::MySql).is_empty());
    }
}
