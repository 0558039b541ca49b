//! Decoded events as text, and their comparison.
//!
//! Serializing an event again cannot show how it was read, because a changed default, unit or name affects both
//! directions. The text therefore comes from `Debug`. The comparison ignores differences that only concern the source
//! code, such as renamed Rust types.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// Matches any value. Replaces parts that cannot be shown or differ each time.
const WILDCARD: &str = "_";
const MAX_DEPTH: usize = 200;

/// A scalar such as `1` or `None`, or a group such as `Some(1)`, `[1]` or `Money { minor: 1 }`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Node {
    /// The field name or map key in the parent.
    key: Option<Box<Node>>,
    text: String,
    is_quoted: bool,
    bracket: Option<char>,
    items: Vec<Node>,
}

impl Node {
    /// Combines the `Debug` output of an event's fields.
    pub(super) fn from_fields(fields: &[(&str, String)]) -> Self {
        let field = |(name, text): &(&str, String)| Self {
            key: Some(Box::new(Self { text: (*name).to_owned(), ..Self::default() })),
            ..Self::parse(text)
        };
        Self { bracket: Some('{'), items: fields.iter().map(field).collect(), ..Self::default() }
    }

    /// Parses `Debug` or [`Display`](fmt::Display) output. Text in another format becomes a single string.
    pub(super) fn parse(text: &str) -> Self {
        let mut rest = text;
        let node = read_node(&mut rest, 0).filter(|_| rest.is_empty());
        node.unwrap_or_else(|| Self { text: text.to_owned(), is_quoted: true, ..Self::default() })
    }

    /// Replaces each part that differs from `other` with a wildcard.
    pub(super) fn mask_differences(&mut self, other: &Self) {
        if self.text == other.text && self.items.len() == other.items.len() && self.has_keys_of(other) {
            self.items.iter_mut().zip(&other.items).for_each(|(item, other)| item.mask_differences(other));
        } else {
            *self = Self { key: self.key.take(), text: WILDCARD.into(), ..Self::default() };
        }
    }

    /// Adds the dotted paths of the fields that have a wildcard, or a text that `is_wanted`. `path` leads to this node.
    pub(super) fn collect_wildcards(&self, path: &str, is_wanted: &dyn Fn(&str) -> bool, found: &mut BTreeSet<String>) {
        if self.is_bare(WILDCARD) || is_wanted(&self.text) {
            found.insert(path.to_owned());
        }
        let is_record = path.is_empty() || self.is_record();
        for item in &self.items {
            let field = item.key.as_ref().filter(|_| is_record).map(|key| format!("{path}.{}", key.text));
            item.collect_wildcards(field.as_deref().unwrap_or(path).trim_start_matches('.'), is_wanted, found);
        }
    }

    /// Replaces the field `name` with that of `from`, if both values have one.
    pub(super) fn replace_field(&mut self, name: &str, from: &Self) {
        let Some(new) = from.items.iter().find(|item| item.key.as_ref().is_some_and(|key| key.text == name)) else {
            return;
        };
        if let Some(old) = self.items.iter_mut().find(|item| item.key == new.key) {
            old.clone_from(new);
        }
    }

    /// Returns whether this older value agrees with `current` in the parts where `varied` differs from `current`.
    pub(super) fn agrees_where_varied(&self, current: &Self, varied: &Self) -> bool {
        if current == varied || self.is_bare(WILDCARD) {
            return true;
        }
        if current.text != varied.text || current.items.len() != varied.items.len() || !current.has_keys_of(varied) {
            return scalars([self]) == scalars([current]);
        }
        let pairs = current.items.iter().zip(&varied.items).enumerate();
        pairs.filter(|(_, (item, other))| item != other).all(|(index, (item, other))| {
            let agrees = |old: &Self| old.agrees_where_varied(item, other);
            let same = self.items.get(index).into_iter().chain(&self.items).find(|old| old.key == item.key);
            let mut renamed = self.items.iter().filter(|old| current.items.iter().all(|new| new.key != old.key));
            same.map_or_else(|| renamed.any(agrees), agrees)
        })
    }

    fn has_keys_of(&self, other: &Self) -> bool {
        self.items.iter().zip(&other.items).all(|(item, other)| item.key == other.key)
    }

    fn is_bare(&self, text: &str) -> bool {
        !self.is_quoted && self.bracket.is_none() && self.text == text
    }

    fn is_identifier(&self, is_first: fn(char) -> bool) -> bool {
        !self.is_quoted && self.text.starts_with(is_first) && self.text.chars().all(|c| c.is_alphanumeric() || c == '_')
    }

    /// Returns whether the text is the name of a type or variant, which the application can change.
    fn is_named(&self) -> bool {
        self.is_identifier(char::is_uppercase) && !["Some", "None"].contains(&&*self.text)
    }

    /// Returns whether this is a struct, as opposed to a map or set.
    fn is_record(&self) -> bool {
        let is_field = |key: &Self| key.is_identifier(|c| c.is_lowercase() || c == '_');
        let has_fields = self.items.iter().all(|item| item.key.as_deref().is_some_and(is_field) || item.is_bare(".."));
        self.bracket == Some('{') && has_fields && !self.items.is_empty()
    }

    /// Returns the content of a newtype or `Some`.
    fn unwrapped(&self) -> Option<&Self> {
        if let (Some('('), [inner]) = (self.bracket, &self.items[..]) { Some(inner) } else { None }
    }

    fn scalar(&self) -> &str {
        if self.is_quoted { &self.text } else { self.text.strip_suffix(".0").unwrap_or(&self.text) }
    }

    fn has_same_value(&self, other: &Self) -> bool {
        (&self.text, self.bracket, &self.items) == (&other.text, other.bracket, &other.items)
    }
}

fn closing(bracket: char) -> char {
    match bracket {
        '(' => ')',
        '[' => ']',
        _ => '}',
    }
}

fn read_node(rest: &mut &str, depth: usize) -> Option<Node> {
    *rest = rest.trim_start();
    if rest.starts_with(['"', '\'']) {
        return Some(Node { text: read_quoted(rest)?, is_quoted: true, ..Node::default() });
    }
    let is_end = |(index, c): &(usize, char)| ",()[]{}\"'".contains(*c) || rest.split_at(*index).1.starts_with(": ");
    let (text, after) = rest.split_at(rest.char_indices().find(is_end).map_or(rest.len(), |(index, _)| index));
    let mut node = Node { text: text.trim_end().to_owned(), ..Node::default() };
    *rest = after;
    let Some(bracket) = ['(', '[', '{'].into_iter().find(|bracket| after.starts_with(*bracket)) else {
        return (!node.text.is_empty()).then_some(node);
    };
    *rest = after.strip_prefix(bracket).filter(|_| depth < MAX_DEPTH)?.trim_start();
    while !rest.starts_with(closing(bracket)) {
        let mut item = read_node(rest, depth + 1)?;
        if let Some(value) = rest.strip_prefix(": ") {
            *rest = value;
            item = Node { key: Some(Box::new(item)), ..read_node(rest, depth + 1)? };
        }
        node.items.push(item);
        *rest = rest.trim_start();
        if !rest.starts_with(closing(bracket)) {
            *rest = rest.strip_prefix(',')?.trim_start();
        }
    }
    *rest = rest.strip_prefix(closing(bracket))?;
    node.bracket = Some(bracket);
    if bracket == '{' && !node.is_record() {
        // The order of a hash map differs between runs.
        node.items.sort();
    }
    Some(node)
}

/// Reads a string or character literal. Removes the escapes of quotes and backslashes, and keeps all others as text.
fn read_quoted(rest: &mut &str) -> Option<String> {
    let mut chars = rest.chars();
    let quote = chars.next()?;
    let mut text = String::new();
    loop {
        match chars.next()? {
            '\\' => match chars.next()? {
                escaped @ ('"' | '\'' | '\\') => text.push(escaped),
                other => text.extend(['\\', other]),
            },
            end if end == quote => break,
            other => text.push(other),
        }
    }
    *rest = chars.as_str();
    Some(text)
}

/// Uses single quotes, which need no escapes in a JSON string.
impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(key) = &self.key {
            write!(f, "{key}: ")?;
        }
        if self.is_quoted {
            return write!(f, "'{}'", self.text.replace('\\', "\\\\").replace('\'', "\\'"));
        }
        let Some(bracket) = self.bracket else { return f.write_str(&self.text) };
        let items = self.items.iter().map(Self::to_string).collect::<Vec<_>>().join(", ");
        let gap = if bracket != '(' && !self.text.is_empty() { " " } else { "" };
        let padding = if bracket == '{' && !items.is_empty() { " " } else { "" };
        write!(f, "{}{gap}{bracket}{padding}{items}{padding}{}", self.text, closing(bracket))
    }
}

/// The location of a changed value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Difference {
    /// The index of the pair.
    pub(super) index: usize,
    /// The path of the Rust field.
    pub(super) path: String,
}

/// Compares each old value with the new one, and returns a difference in meaning if there is one.
///
/// A type or variant counts as renamed if, at that position, it always has the same new name, no new value has its old
/// name and no old value has its new name. This requires values of all variants.
pub(super) fn find_difference(pairs: &[(Node, Node)]) -> Option<Difference> {
    let mut comparison = NameComparison::default();
    for (index, (old, new)) in pairs.iter().enumerate() {
        comparison.index = index;
        if let Err(path) = comparison.compare(old, new, "", 0) {
            return Some(Difference { index, path });
        }
    }
    comparison.names.into_iter().find_map(|((path, _), names)| {
        let is_reused =
            |old, new| names.iter().any(|other| other.1 == old || other.0 == new || (other.0 == old && other.1 != new));
        let (.., index) = names.iter().find(|(old, new, _)| old != new && is_reused(*old, *new))?;
        Some(Difference { index: *index, path })
    })
}

/// An old name, the corresponding new one and the index of their pair.
type Names<'n> = (&'n str, &'n str, usize);

#[derive(Default)]
struct NameComparison<'n> {
    index: usize,
    /// The names at each path and depth.
    names: BTreeMap<(String, usize), Vec<Names<'n>>>,
}

impl<'n> NameComparison<'n> {
    /// The error is the path of the first difference.
    fn compare(&mut self, old: &'n Node, new: &'n Node, path: &str, depth: usize) -> Result<(), String> {
        let require = |is_same: bool| if is_same { Ok(()) } else { Err(path.to_owned()) };
        if old.is_bare(WILDCARD) {
            return Ok(());
        }
        require(old.is_bare("None") == new.is_bare("None"))?;
        let are_named = old.is_named() && new.is_named();
        if are_named {
            self.names.entry((path.to_owned(), depth)).or_default().push((&old.text, &new.text, self.index));
        }
        let depth = depth + 1;
        match (old.bracket, new.bracket, old.unwrapped(), new.unwrapped()) {
            (None, None, ..) => {
                require(are_named || (old.is_named() == new.is_named() && old.scalar() == new.scalar()))
            }
            (Some('{'), Some('{'), ..) => self.compare_entries(old, new, path, depth),
            (.., Some(old), Some(new)) => self.compare(old, new, path, depth),
            (.., Some(old), None) => self.compare(old, new, path, depth),
            (.., None, Some(new)) => self.compare(old, new, path, depth),
            (Some('['), Some('['), ..) => {
                require(old.items.len() == new.items.len())?;
                let path = format!("{path}[]");
                old.items.iter().zip(&new.items).try_for_each(|(old, new)| self.compare(old, new, &path, depth))
            }
            (Some('('), Some('('), ..) if old.items.len() == new.items.len() => {
                let mut items = old.items.iter().zip(&new.items).enumerate();
                items.try_for_each(|(index, (old, new))| self.compare(old, new, &format!("{path}.{index}"), depth))
            }
            _ => require(scalars([old]) == scalars([new])),
        }
    }

    /// Compares structs, maps or sets. Pairs their entries by key, then by value, and then by position.
    fn compare_entries(&mut self, old: &'n Node, new: &'n Node, path: &str, depth: usize) -> Result<(), String> {
        let mut old_rest: Vec<_> = old.items.iter().collect();
        let mut new_rest: Vec<_> = new.items.iter().collect();
        let has_same_key = |old: &Node, new: &Node| {
            old.key.as_ref().zip(new.key.as_ref()).is_some_and(|(old, new)| old.has_same_value(new))
        };
        let mut pairs = Vec::new();
        for matches in [has_same_key, Node::has_same_value] {
            old_rest.retain(|old| {
                let found = new_rest.iter().position(|new| matches(old, new));
                pairs.extend(found.map(|index| (*old, new_rest.remove(index))));
                found.is_none()
            });
        }
        let is_record = depth == 1 || old.is_record() || new.is_record();
        // Fields may be added, or moved into a flattened struct. The schema shows whether a removed one was stored.
        let has_lost_fields = new_rest.is_empty() && old.text == new.text;
        let is_aligned = old_rest.iter().map(|old| scalars([*old])).eq(new_rest.iter().map(|new| scalars([*new])));
        let is_moved = || is_subset(&scalars(old_rest.clone()), &scalars(new_rest.clone()));
        if is_aligned || !(is_record && (has_lost_fields || is_moved())) {
            if old_rest.len() != new_rest.len() {
                return Err(path.to_owned());
            }
            pairs.extend(old_rest.into_iter().zip(new_rest));
        }
        pairs.into_iter().try_for_each(|(old, new)| match (&old.key, &new.key) {
            (Some(key), _) if is_record => {
                self.compare(old, new, format!("{path}.{}", key.text).trim_start_matches('.'), depth)
            }
            (Some(old_key), Some(new_key)) => {
                self.compare(old_key, new_key, path, depth)?;
                self.compare(old, new, &format!("{path}.*"), depth)
            }
            _ => self.compare(old, new, &format!("{path}[]"), depth),
        })
    }
}

/// Returns all scalars and map keys in sorted order.
fn scalars<'n>(nodes: impl IntoIterator<Item = &'n Node>) -> Vec<&'n str> {
    let mut pending: Vec<_> = nodes.into_iter().collect();
    let mut found: Vec<_> = Vec::new();
    while let Some(node) = pending.pop() {
        if node.bracket.is_none() && !node.is_bare(WILDCARD) {
            found.push(node.scalar());
        }
        pending.extend(&node.items);
        if !node.is_record() {
            pending.extend(node.items.iter().filter_map(|item| item.key.as_deref()));
        }
    }
    found.sort_unstable();
    found
}

/// Both slices must be sorted.
fn is_subset(part: &[&str], whole: &[&str]) -> bool {
    let mut whole = whole.iter();
    part.iter().all(|wanted| whole.any(|found| found == wanted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_canonical() {
        for (debug, text) in [
            (r#"Note { text: "it's \"a\", b\n", mark: '}' }"#, r#"Note { text: 'it\'s "a", b\\n', mark: '}' }"#),
            (r#"{"b": [], "a": Some((1,))}"#, "{ 'a': Some((1)), 'b': [] }"),
            ("{2001:db8::1: 2026-01-02 3:04:05.0 +00:00:00}", "{ 2001:db8::1: 2026-01-02 3:04:05.0 +00:00:00 }"),
            ("Guard { id: 1, .. }", "Guard { id: 1, .. }"),
            ("[::1]:80", "'[::1]:80'"),
        ] {
            let node = Node::parse(debug);
            assert_eq!(node.to_string(), text);
            assert_eq!(Node::parse(text), node, "{text}");
        }
    }

    fn changed_path(pairs: &[(&str, &str)]) -> Option<String> {
        let parse = |text| Node::parse(&format!("{{ field: {text} }}"));
        let pairs: Vec<_> = pairs.iter().map(|(old, new)| (parse(old), parse(new))).collect();
        find_difference(&pairs).map(|difference| difference.path)
    }

    #[test]
    fn ignores_changes_to_the_source_code() {
        for pairs in [
            &[("Money { minor: 1, code: 'a' }", "Price { code: 'a', cents: 1 }")][..],
            &[("Small", "Tiny"), ("Large", "Large")],
            &[("1", "Some(Cents(1))")],
            &[("A { x: 1, y: 2 }", "A { x: 1, rest: B { y: 2 }, added: 0 }")],
            &[("A { x: 1, cache: None }", "A { x: 1 }")],
            &[("{ Inr: 1, Eur: 2 }", "{ Rupee: 1, Eur: 2 }")],
            &[("A { at: _ }", "A { at: 7 }")],
        ] {
            assert_eq!(changed_path(pairs), None, "{pairs:?}");
        }
    }

    #[test]
    fn finds_changed_values() {
        for (pairs, path) in [
            (&[("A { x: 1, y: 2 }", "A { x: 2, y: 1 }")][..], "field.x"),
            (&[("Small", "Large"), ("Large", "Small")], "field"),
            (&[("Inr", "Euro"), ("Inr", "Rupee"), ("Eur", "Euro")], "field"),
            (&[("A { k: In(1) }", "A { kind: Out(1) }"), ("A { k: Out(2) }", "A { kind: In(2) }")], "field.k"),
            (&[("Large(1)", "Small(1)"), ("Large(900)", "Large(900)")], "field"),
            (&[("Company { name: 'a', vat: 'b' }", "Person { name: 'a' }")], "field"),
            (&[("[1, 2, 1]", "{1, 2}")], "field"),
            (&[("Some(None)", "None")], "field"),
            (&[("{ 'Key': 1 }", "{ 'key': 1 }")], "field"),
            (&[("[(1, 2)]", "[(1, 3)]")], "field[].1"),
            (&[("7", "_")], "field"),
        ] {
            assert_eq!(changed_path(pairs).as_deref(), Some(path), "{pairs:?}");
        }
    }
}
