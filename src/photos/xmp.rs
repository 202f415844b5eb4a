//! Edits the keywords in an XMP packet, and preserves everything else.
//!
//! XMP is RDF/XML. Programs write it in many equivalent forms, and each reads only some of them.
//! The packet is therefore never reserialized: edits are spliced into the original text, and the
//! result is parsed again to verify it.
//!
//! Error messages are predicates, to which the caller prepends the file name.
//!
//! Reference: Adobe, "XMP Specification Part 1: Data Model, Serialization, and Core Properties",
//! 2012.

use std::collections::HashMap;
use std::ops::Range;

use roxmltree::{Document, Node};

const RDF: &str = "http://www.w3.org/1999/02/22-rdf-syntax-ns#";
/// The namespace of our own bookkeeping properties.
pub const OWN: &str = "urn:dlc:classification#";
/// A property name: the namespace URI, its conventional prefix, and the local name.
pub type Name<'a> = (&'a str, &'a str, &'a str);
/// The standard keyword list, which every program reads. It is created if it is missing.
const SUBJECT: Name = ("http://purl.org/dc/elements/1.1/", "dc", "subject");
/// All keyword lists. A program reads only the first one that it knows, so keywords are added to
/// every list in the packet.
#[rustfmt::skip]
const LISTS: [Name; 4] = [
    SUBJECT,
    ("http://www.digikam.org/ns/1.0/", "digiKam", "TagsList"),
    ("http://ns.adobe.com/lightroom/1.0/", "lr", "hierarchicalSubject"),
    ("http://ns.microsoft.com/photo/1.0/", "MicrosoftPhoto", "LastKeywordXMP"),
];
/// The keywords that we added. Only these are ever removed.
const ADDED: Name = (OWN, "dlc", "addedKeywords");
/// The digest of a packet that we created, computed without this property. It reveals whether
/// someone else has edited the packet.
pub const SEAL: Name = (OWN, "dlc", "seal");
/// The limit on properties, attributes per element, and items per list. Real photos stay below it,
/// and the quadratic algorithms could take hours on larger input.
const PARTS_MAX: usize = 2000;
const UNKNOWN: &str = "has an XMP structure that `dlc` does not support";
/// An XMP packet without properties.
pub const EMPTY: &str = "<?xpacket begin=\"\u{feff}\" id=\"W5M0MpCehiHzreSzNTczkc9d\"?>\n\
    <x:xmpmeta xmlns:x=\"adobe:ns:meta/\">\n\
    <rdf:RDF xmlns:rdf=\"http://www.w3.org/1999/02/22-rdf-syntax-ns#\">\n\
    </rdf:RDF>\n\
    </x:xmpmeta>\n\
    <?xpacket end=\"w\"?>\n";

/// Returns `text` with `keywords` instead of those that an earlier call added.
///
/// # Errors
///
/// Fails if `text` is malformed or cannot be edited safely. An edit is accepted only if it is
/// idempotent and leaves all other properties unchanged.
pub fn set_keywords(text: &str, words: &[&str]) -> Result<String, String> {
    let others = |text: &str| {
        let document = parse(text)?;
        let data = Data::new(&document)?;
        let others = data.properties.iter().filter(|it| !it.is_of_keywords());
        let others = others.map(|it| text[it.place.clone()].to_string());
        Ok::<Vec<String>, String>(others.collect())
    };
    let new = change_keywords(text, words)?;
    let is_complete = change_keywords(&new, words)? == new;
    if is_complete && others(&new)? == others(text)? { Ok(new) } else { Err(UNKNOWN.into()) }
}

fn change_keywords(text: &str, words: &[&str]) -> Result<String, String> {
    let document = parse(text)?;
    let mut data = Data::new(&document)?;
    let added = data.list(ADDED)?;
    let ours = added.words();
    let lists = LISTS.map(|name| data.list(name));
    let lists = lists.into_iter().collect::<Result<Vec<_>, _>>()?;
    let there: Vec<String> = lists.iter().flat_map(List::words).collect();
    let words: Vec<String> = words.iter().map(|word| word.to_string()).collect();
    for (name, list) in LISTS.into_iter().zip(&lists) {
        if name != SUBJECT && list.places.is_empty() {
            continue;
        }
        let mut wanted = list.words();
        wanted.retain(|word| !ours.contains(word));
        // Do not restore a keyword of ours that the user removed, or duplicate one of the user's.
        let is_new = |word: &&String| ours.contains(word) == there.contains(word);
        wanted.extend(words.iter().filter(is_new).cloned());
        data.set(name, list, &wanted);
    }
    let is_ours = |word: &&String| ours.contains(word) || !there.contains(word);
    let new: Vec<String> = words.iter().filter(is_ours).cloned().collect();
    data.set(ADDED, &added, &new);
    data.finish()
}

/// Returns `text` with its [`SEAL`] property set to `seal`, or removed for `None`.
pub fn seal(text: &str, seal: Option<String>) -> Result<String, String> {
    let document = parse(text)?;
    let mut data = Data::new(&document)?;
    let old = data.list(SEAL)?;
    data.set(SEAL, &old, &Vec::from_iter(seal));
    data.finish()
}

/// Copies missing `dc:subject` keywords into the packet's other keyword lists, because programs
/// that read a hierarchical list ignore the flat one.
pub fn complete(text: &str) -> Result<String, String> {
    let document = parse(text)?;
    let mut data = Data::new(&document)?;
    let plain = data.list(SUBJECT)?.words();
    for name in &LISTS[1..] {
        let list = data.list(*name)?;
        let mut words = list.words();
        let is_there = |word: &String| {
            let mut parts = words.iter().flat_map(|it| it.split(['|', '/']));
            parts.any(|part| part == word)
        };
        let missing: Vec<String> = plain.iter().filter(|it| !is_there(it)).cloned().collect();
        if !list.places.is_empty() {
            words.extend(missing);
            data.set(*name, &list, &words);
        }
    }
    data.finish()
}

/// Returns `text` plus the keywords and properties that only `other` has.
///
/// # Errors
///
/// Fails if a packet is malformed or unsupported, or if their namespace prefixes conflict.
pub fn merge(text: &str, other: &str) -> Result<String, String> {
    let (document, other) = (parse(text)?, parse(other)?);
    let (mut data, other) = (Data::new(&document)?, Data::new(&other)?);
    for name in LISTS.into_iter().chain([ADDED]) {
        let list = data.list(name)?;
        let words = [list.words(), other.list(name)?.words()].concat();
        data.set(name, &list, &words);
    }
    for description in other.descriptions() {
        let is_new = |it: &&Property| {
            let is_there = data.properties.iter().any(|known| known.name == it.name);
            it.description == description && !it.is_of_keywords() && !is_there
        };
        let new = other.properties.iter().filter(is_new);
        let (elements, attributes): (Vec<_>, Vec<_>) = new.partition(|it| it.element.is_some());
        if elements.is_empty() && attributes.is_empty() {
            continue;
        }
        let said = |it: &Property| format!("{} ", &other.text[it.place.clone()]);
        let prefixes = description.namespaces().filter(|it| it.name() != Some("xml"));
        let prefixes = prefixes.filter_map(|it| Some((it.name()?, it.uri())));
        let prefixes: Vec<_> = prefixes.collect();
        let is_other = |it: &&(&str, &str)| data.prefix(it.1, it.0) != it.0;
        if let Some((prefix, _)) = prefixes.iter().find(is_other) {
            return Err(format!("uses a nonstandard XMP namespace prefix instead of {prefix}"));
        }
        let attributes: String = attributes.into_iter().map(said).collect();
        let elements: String = elements.into_iter().map(said).collect();
        data.add(&other.prefix(RDF, "rdf"), &prefixes, &attributes, &elements);
    }
    data.finish()
}

/// `None` for UTF-8, `Some(false)` for UTF-16LE, and `Some(true)` for UTF-16BE.
pub type Wide = Option<bool>;

/// Decodes a packet, and returns its text and the detected encoding.
///
/// # Errors
///
/// Fails if it is neither UTF-8 nor UTF-16.
pub fn decode(bytes: &[u8]) -> Result<(String, Wide), String> {
    let is_wide = |starts: [&[u8]; 2]| starts.iter().any(|it| bytes.starts_with(it));
    let (units, rest) = bytes.as_chunks::<2>();
    let (text, wide) = if is_wide([b"\xff\xfe", b"<\0"]) {
        let units: Vec<u16> = units.iter().map(|it| u16::from_le_bytes(*it)).collect();
        (String::from_utf16(&units).ok(), Some(false))
    } else if is_wide([b"\xfe\xff", b"\0<"]) {
        let units: Vec<u16> = units.iter().map(|it| u16::from_be_bytes(*it)).collect();
        (String::from_utf16(&units).ok(), Some(true))
    } else {
        (std::str::from_utf8(bytes).ok().map(String::from), None)
    };
    let text = text.filter(|_| wide.is_none() || rest.is_empty());
    let says_other = |text: &String| {
        let start = text.trim_start_matches('\u{feff}').strip_prefix("<?xml ");
        let start = start.and_then(|it| Some(it.split_once("?>")?.0.to_lowercase()));
        start.is_some_and(|it| it.contains("encoding") && !it.contains("utf-"))
    };
    let text = text.filter(|it| !says_other(it));
    Ok((text.ok_or("is neither UTF-8 nor UTF-16")?, wide))
}

/// Encodes `text` in an encoding that [`decode`] detected.
pub fn encode(text: &str, wide: Wide) -> Vec<u8> {
    let units = text.encode_utf16();
    match wide {
        None => text.into(),
        Some(false) => units.flat_map(u16::to_le_bytes).collect(),
        Some(true) => units.flat_map(u16::to_be_bytes).collect(),
    }
}

/// Returns the values of a property: one for a simple value, or the items of an array.
///
/// # Errors
///
/// Fails if the packet is malformed or unsupported.
pub fn words(text: &str, name: Name) -> Result<Vec<String>, String> {
    Ok(Data::new(&parse(text)?)?.list(name)?.words())
}

fn parse(text: &str) -> Result<Document<'_>, String> {
    // The parser's check for duplicate attributes is quadratic.
    if text.split('<').any(|tag| tag.matches('=').count() > PARTS_MAX) {
        return Err(UNKNOWN.into());
    }
    Document::parse(text).map_err(|error| format!("is not valid XMP ({error})"))
}

/// Escapes `text` for XML content or a double-quoted attribute value.
pub fn escape(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    text.replace('>', "&gt;").replace('"', "&quot;")
}

/// A top-level property, written as an attribute or child element of an `rdf:Description`.
struct Property<'a> {
    /// The namespace URI and the local name.
    name: (&'a str, &'a str),
    place: Range<usize>,
    /// The `rdf:Description` that contains it.
    description: Node<'a, 'a>,
    /// `None` if it is an attribute.
    element: Option<Node<'a, 'a>>,
}

impl Property<'_> {
    fn is_of_keywords(&self) -> bool {
        self.name.0 == OWN || LISTS.iter().any(|list| (list.0, list.2) == self.name)
    }
}

/// The values of one property, gathered from all of its occurrences.
#[derive(Default)]
struct List {
    /// The byte range of each occurrence. A valid packet has at most one.
    places: Vec<Range<usize>>,
    /// The index in `ranges` of the occurrence that contains `items`.
    home: usize,
    /// The byte range and value of each item of the first non-empty array.
    items: Vec<(Range<usize>, String)>,
    /// Values that are written as attributes or plain text, or in further arrays.
    loose: Vec<String>,
}

impl List {
    fn words(&self) -> Vec<String> {
        let items = self.items.iter().map(|item| &item.1);
        items.chain(&self.loose).cloned().collect()
    }
}

/// A parsed packet with pending edits.
struct Data<'a> {
    text: &'a str,
    rdf: Node<'a, 'a>,
    properties: Vec<Property<'a>>,
    /// Byte ranges of `text`, and their replacements.
    edits: Vec<(Range<usize>, String)>,
    /// New descriptions, to be inserted at the end of `rdf:RDF`.
    new: String,
}

impl<'a> Data<'a> {
    fn new(document: &'a Document<'a>) -> Result<Data<'a>, String> {
        let rdf = document.descendants().find(|it| it.has_tag_name((RDF, "RDF")));
        let rdf = rdf.ok_or("is not an XMP file (it has no rdf:RDF element)")?;
        let around = rdf.parent_element();
        if around.is_some_and(|it| it.tag_name().namespace() != Some("adobe:ns:meta/")) {
            return Err(UNKNOWN.into());
        }
        let mut data = Data {
            text: document.input_text(),
            rdf,
            properties: Vec::new(),
            edits: Vec::new(),
            new: String::new(),
        };
        for description in data.descriptions() {
            let attributes = description.attributes();
            let attributes = attributes.map(|it| (it.namespace(), it.name(), it.range(), None));
            // RDF attributes such as `rdf:about` identify the resource, and are not properties.
            let attributes = attributes.filter(|it| it.0.is_some_and(|space| space != RDF));
            let elements = description.children().filter(Node::is_element);
            let elements = elements.map(|it| {
                let name = it.tag_name();
                (name.namespace(), name.name(), it.range(), Some(it))
            });
            let all = attributes.chain(elements);
            data.properties.extend(all.map(|it| Property {
                name: (it.0.unwrap_or_default(), it.1),
                place: it.2,
                description,
                element: it.3,
            }));
        }
        let mut names = HashMap::new();
        for property in &data.properties {
            let written = tag(&data.text[property.place.clone()]);
            // One prefix for two namespaces: readers that ignore URIs would confuse the properties.
            if *names.entry(written).or_insert(property.name) != property.name {
                return Err(UNKNOWN.into());
            }
        }
        if data.properties.len() > PARTS_MAX {
            return Err(UNKNOWN.into());
        }
        Ok(data)
    }

    fn descriptions(&self) -> impl Iterator<Item = Node<'a, 'a>> + use<'a> {
        let all = self.rdf.children();
        all.filter(|it| it.has_tag_name((RDF, "Description")))
    }

    /// Gathers the values of a property. Fails if it is a structure other than a plain RDF array.
    fn list(&self, name: Name) -> Result<List, String> {
        let text = |node: Node| {
            let texts = node.descendants().filter(Node::is_text);
            let text: String = texts.filter_map(|it| it.text()).collect();
            text.trim().to_string()
        };
        let mut list = List::default();
        for it in self.properties.iter().filter(|it| it.name == (name.0, name.2)) {
            list.places.push(it.place.clone());
            let Some(element) = it.element else {
                let value = it.description.attribute(it.name);
                list.loose.extend(value.map(String::from));
                continue;
            };
            let Some(kind) = element.first_element_child() else {
                list.loose.extend(Some(text(element)).filter(|it| !it.is_empty()));
                continue;
            };
            let items = kind.children().filter(Node::is_element);
            let items: Vec<_> = items.map(|it| (it.range(), text(it))).collect();
            let is_known = ["Bag", "Seq", "Alt"].iter().any(|it| kind.has_tag_name((RDF, *it)));
            if !is_known || element.attributes().len() > 0 || items.len() > PARTS_MAX {
                return Err(UNKNOWN.into());
            }
            if list.items.is_empty() {
                (list.home, list.items) = (list.places.len() - 1, items);
            } else {
                list.loose.extend(items.into_iter().map(|it| it.1));
            }
        }
        Ok(list)
    }

    /// Queues the edits that make `list` contain exactly `keywords`. Items that stay are untouched.
    fn set(&mut self, name: Name, list: &List, words: &[String]) {
        let there = list.words();
        let is_same =
            words.iter().all(|it| there.contains(it)) && there.iter().all(|it| words.contains(it));
        if is_same && list.places.len() < 2 {
            return;
        }
        let has_home = !list.items.is_empty() && !words.is_empty();
        let removed = list.places.iter().enumerate();
        let removed = removed.filter(|(number, _)| !has_home || *number != list.home);
        self.edits.extend(removed.map(|(_, place)| (place.clone(), String::new())));
        let mut missing: Vec<&String> = Vec::new();
        for word in words {
            let is_there = has_home && list.items.iter().any(|item| item.1 == *word);
            if !is_there && !missing.contains(&word) {
                missing.push(word);
            }
        }
        let items = |tag: &str| {
            let item = |word: &&String| format!("<{tag}>{}</{tag}>", escape(word));
            missing.iter().map(item).collect::<String>()
        };
        if let Some((last, _)) = list.items.last().filter(|_| has_home) {
            let surplus = list.items.iter().filter(|item| !words.contains(&item.1));
            let surplus = surplus.map(|item| (item.0.clone(), String::new()));
            self.edits.extend(surplus);
            self.edits.push((last.end..last.end, items(tag(&self.text[last.clone()]))));
        } else if !words.is_empty() {
            let (rdf, own) = (self.prefix(RDF, "rdf"), self.prefix(name.0, name.1));
            let items = items(&format!("{rdf}:li"));
            let list = format!("<{own}:{0}><{rdf}:Bag>{items}</{rdf}:Bag></{own}:{0}>", name.2);
            self.add(&rdf, &[(&rdf, RDF), (&own, name.0)], "", &list);
        }
    }

    /// Returns the prefix that the packet uses for `namespace`, or else `conventional`. exiv2
    /// rejects files that have two prefixes for one namespace.
    fn prefix(&self, space: &str, usual: &str) -> String {
        let known = self.properties.iter().find(|it| it.name.0 == space);
        let place = match known {
            Some(property) => property.place.clone(),
            None if space == RDF => self.rdf.range(),
            None => return usual.into(),
        };
        let name = tag(&self.text[place]);
        name.split_once(':').map_or(usual, |it| it.0).into()
    }

    /// Appends an `rdf:Description` that declares `prefixes`, which must include the prefix `rdf`.
    fn add(&mut self, rdf: &str, prefixes: &[(&str, &str)], attributes: &str, elements: &str) {
        let mut about = self.descriptions().filter_map(|it| it.attribute((RDF, "about")));
        let about = escape(about.next().unwrap_or_default());
        let prefixes = prefixes.iter();
        let prefixes =
            prefixes.map(|(prefix, space)| format!(" xmlns:{prefix}=\"{}\"", escape(space)));
        let prefixes: String = prefixes.collect();
        self.new += &format!(
            "<{rdf}:Description {rdf}:about=\"{about}\"{prefixes} {attributes}>{elements}</{rdf}:Description>\n"
        );
    }

    /// Applies the pending edits, and returns the new text.
    fn finish(mut self) -> Result<String, String> {
        let end = self.rdf.range().end;
        let outside = &self.text[self.rdf.range()];
        match outside.rfind("</") {
            _ if self.new.is_empty() => {}
            Some(tag) => {
                let at = self.rdf.range().start + tag;
                self.edits.push((at..at, self.new));
            }
            // `rdf:RDF` is a self-closing tag.
            None => self.edits.push((end - 2..end, format!(">{}</{}>", self.new, tag(outside)))),
        }
        let mut text = self.text.to_string();
        // Apply edits back to front, so that the remaining ranges stay valid.
        self.edits.sort_by_key(|(place, _)| place.start);
        for (place, new) in self.edits.iter().rev() {
            text.replace_range(place.clone(), new);
        }
        if self.edits.is_empty() { Ok(text) } else { without_empty(text) }
    }
}

/// Returns the qualified name at the start of an element or attribute.
fn tag(text: &str) -> &str {
    let name = text.trim_start_matches('<');
    let end = name.find(|c: char| c.is_whitespace() || "=/>".contains(c));
    &name[..end.unwrap_or(name.len())]
}

/// Removes `rdf:Description` elements that have no properties left.
fn without_empty(mut text: String) -> Result<String, String> {
    let document = parse(&text)?;
    let data = Data::new(&document)?;
    let is_empty = |it: &Node| {
        let is_blank = |it: Node| it.is_text() && it.text().is_none_or(|it| it.trim().is_empty());
        // Keep the last description that carries a given non-empty `rdf:about`.
        let about = it.attribute((RDF, "about")).unwrap_or_default();
        let mut others = data.descriptions().filter(|other| other != it);
        let is_known =
            about.is_empty() || others.any(|it| it.attribute((RDF, "about")) == Some(about));
        is_known
            && it.children().all(is_blank)
            && it.attributes().all(|it| it.namespace() == Some(RDF))
    };
    let empty: Vec<_> = data.descriptions().filter(is_empty).map(|it| it.range()).collect();
    for place in empty.into_iter().rev() {
        let line = usize::from(text[place.end..].starts_with('\n'));
        text.replace_range(place.start..place.end + line, "");
    }
    Ok(text)
}
