//! Edits the keywords in an XMP packet, and preserves everything else.
//!
//! XMP is RDF/XML. Programs write it in many equivalent forms, and each reads only some of them.
//! The packet is therefore never reserialized: edits are spliced into the original text, and the
//! result is parsed again to verify it.
//!
//! Reference: Adobe, "XMP Specification Part 1: Data Model, Serialization, and Core Properties",
//! 2012.

use std::collections::HashMap;
use std::ops::Range;

use roxmltree::{Document, Node};

const RDF: &str = "http://www.w3.org/1999/02/22-rdf-syntax-ns#";
/// The namespace of our own bookkeeping properties.
pub(crate) const DLC_NAMESPACE: &str = "urn:dlc:classification#";

/// The name of a property.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PropertyName {
    namespace: &'static str,
    prefix: &'static str,
    local: &'static str,
}

impl PropertyName {
    /// Creates a name from the namespace URI, its conventional prefix, and the local name.
    pub(crate) const fn new(
        namespace: &'static str,
        prefix: &'static str,
        local: &'static str,
    ) -> Self {
        PropertyName { namespace, prefix, local }
    }
}

/// The standard keyword list, which every program reads. It is created if it is missing.
const SUBJECT: PropertyName =
    PropertyName::new("http://purl.org/dc/elements/1.1/", "dc", "subject");
/// All keyword lists. A program reads only the first one that it knows, so keywords are added to
/// every list in the packet.
const KEYWORD_LISTS: [PropertyName; 4] = [
    SUBJECT,
    PropertyName::new("http://www.digikam.org/ns/1.0/", "digiKam", "TagsList"),
    PropertyName::new("http://ns.adobe.com/lightroom/1.0/", "lr", "hierarchicalSubject"),
    PropertyName::new("http://ns.microsoft.com/photo/1.0/", "MicrosoftPhoto", "LastKeywordXMP"),
];
/// The keywords that we added. Only these are ever removed.
const ADDED_KEYWORDS: PropertyName = PropertyName::new(DLC_NAMESPACE, "dlc", "addedKeywords");
/// The digest of a packet that we created, computed without this property. It reveals whether
/// someone else has edited the packet.
pub(crate) const SEAL: PropertyName = PropertyName::new(DLC_NAMESPACE, "dlc", "seal");
/// The limit on properties, attributes per element, and items per list. Real photos stay below it,
/// and the quadratic algorithms could take hours on larger input.
const ITEMS_MAX: usize = 2000;
/// An XMP packet without properties.
pub(crate) const EMPTY_PACKET: &str = "<?xpacket begin=\"\u{feff}\" id=\"W5M0MpCehiHzreSzNTczkc9d\"?>\n\
    <x:xmpmeta xmlns:x=\"adobe:ns:meta/\">\n\
    <rdf:RDF xmlns:rdf=\"http://www.w3.org/1999/02/22-rdf-syntax-ns#\">\n\
    </rdf:RDF>\n\
    </x:xmpmeta>\n\
    <?xpacket end=\"w\"?>\n";

/// Why an XMP packet cannot be read or edited.
#[derive(Debug, thiserror::Error)]
pub enum XmpError {
    /// The packet has another encoding.
    #[error("the XMP packet is neither UTF-8 nor UTF-16")]
    Encoding,
    /// The packet is not well-formed XML.
    #[error("the XMP packet is not valid XML ({0})")]
    Malformed(#[from] roxmltree::Error),
    /// The XML is not XMP.
    #[error("the XMP packet has no rdf:RDF element")]
    NoRdf,
    /// An edit could damage the packet, or would take too long.
    #[error("the XMP packet has a structure that `dlc` does not support")]
    Unsupported,
    /// Two packets to be merged name a namespace differently. Holds the usual prefix.
    #[error("the XMP packet uses a nonstandard namespace prefix instead of {0}")]
    PrefixConflict(String),
}

/// Returns `text` with `keywords` instead of those that an earlier call added.
///
/// # Errors
///
/// Fails if `text` is malformed or cannot be edited safely. An edit is accepted only if it is
/// idempotent and leaves all other properties unchanged.
pub(crate) fn set_keywords(text: &str, keywords: &[&str]) -> Result<String, XmpError> {
    let other_properties = |text: &str| {
        let document = parse(text)?;
        let editor = PacketEditor::new(&document)?;
        let other_properties = editor.properties.iter().filter(|it| !it.is_keyword_property());
        let other_properties = other_properties.map(|it| text[it.range.clone()].to_string());
        Ok::<Vec<String>, XmpError>(other_properties.collect())
    };
    let new = change_keywords(text, keywords)?;
    let is_idempotent = change_keywords(&new, keywords)? == new;
    if is_idempotent && other_properties(&new)? == other_properties(text)? {
        Ok(new)
    } else {
        Err(XmpError::Unsupported)
    }
}

fn change_keywords(text: &str, keywords: &[&str]) -> Result<String, XmpError> {
    let document = parse(text)?;
    let mut editor = PacketEditor::new(&document)?;
    let added = editor.list(ADDED_KEYWORDS)?;
    let ours = added.values();
    let lists = KEYWORD_LISTS.map(|name| editor.list(name));
    let lists = lists.into_iter().collect::<Result<Vec<_>, _>>()?;
    let existing: Vec<String> = lists.iter().flat_map(PropertyValues::values).collect();
    let keywords: Vec<String> = keywords.iter().map(|keyword| keyword.to_string()).collect();
    for (name, list) in KEYWORD_LISTS.into_iter().zip(&lists) {
        if name != SUBJECT && list.ranges.is_empty() {
            continue;
        }
        let mut updated = list.values();
        updated.retain(|keyword| !ours.contains(keyword));
        // Do not restore a keyword of ours that the user removed, or duplicate one of the user's.
        let is_new = |keyword: &&String| ours.contains(keyword) == existing.contains(keyword);
        updated.extend(keywords.iter().filter(is_new).cloned());
        editor.set(name, list, &updated);
    }
    let is_ours = |keyword: &&String| ours.contains(keyword) || !existing.contains(keyword);
    let new: Vec<String> = keywords.iter().filter(is_ours).cloned().collect();
    editor.set(ADDED_KEYWORDS, &added, &new);
    editor.finish()
}

/// Returns `text` with its [`SEAL`] property set to `seal`, or removed for `None`.
pub(crate) fn seal(text: &str, seal: Option<String>) -> Result<String, XmpError> {
    let document = parse(text)?;
    let mut editor = PacketEditor::new(&document)?;
    let old = editor.list(SEAL)?;
    editor.set(SEAL, &old, &Vec::from_iter(seal));
    editor.finish()
}

/// Copies missing `dc:subject` keywords into the packet's other keyword lists, because programs
/// that read a hierarchical list ignore the flat one.
pub(crate) fn sync_keyword_lists(text: &str) -> Result<String, XmpError> {
    let document = parse(text)?;
    let mut editor = PacketEditor::new(&document)?;
    let flat = editor.list(SUBJECT)?.values();
    for name in &KEYWORD_LISTS[1..] {
        let list = editor.list(*name)?;
        let mut keywords = list.values();
        let is_present = |keyword: &String| {
            let mut parts = keywords.iter().flat_map(|it| it.split(['|', '/']));
            parts.any(|part| part == keyword)
        };
        let missing: Vec<String> = flat.iter().filter(|it| !is_present(it)).cloned().collect();
        if !list.ranges.is_empty() {
            keywords.extend(missing);
            editor.set(*name, &list, &keywords);
        }
    }
    editor.finish()
}

/// Returns `text` plus the keywords and properties that only `other` has.
///
/// # Errors
///
/// Fails if a packet is malformed or unsupported, or if their namespace prefixes conflict.
pub(crate) fn merge(text: &str, other: &str) -> Result<String, XmpError> {
    let document = parse(text)?;
    let other = parse(other)?;
    let mut editor = PacketEditor::new(&document)?;
    let other = PacketEditor::new(&other)?;
    for name in KEYWORD_LISTS.into_iter().chain([ADDED_KEYWORDS]) {
        let list = editor.list(name)?;
        let keywords = [list.values(), other.list(name)?.values()].concat();
        editor.set(name, &list, &keywords);
    }
    for description in other.descriptions() {
        let is_new = |it: &&Property| {
            let is_present = editor.properties.iter().any(|known| known.name == it.name);
            it.description == description && !it.is_keyword_property() && !is_present
        };
        let new = other.properties.iter().filter(is_new);
        let (elements, attributes): (Vec<_>, Vec<_>) = new.partition(|it| it.element.is_some());
        if elements.is_empty() && attributes.is_empty() {
            continue;
        }
        let source_of = |it: &Property| format!("{} ", &other.text[it.range.clone()]);
        let prefixes = description.namespaces().filter(|it| it.name() != Some("xml"));
        let prefixes = prefixes.filter_map(|it| Some((it.name()?, it.uri())));
        let prefixes: Vec<_> = prefixes.collect();
        let is_other = |it: &&(&str, &str)| editor.prefix(it.1, it.0) != it.0;
        if let Some((prefix, _)) = prefixes.iter().find(is_other) {
            return Err(XmpError::PrefixConflict(prefix.to_string()));
        }
        let attributes: String = attributes.into_iter().map(source_of).collect();
        let elements: String = elements.into_iter().map(source_of).collect();
        editor.add(&other.prefix(RDF, "rdf"), &prefixes, &attributes, &elements);
    }
    editor.finish()
}

/// The encoding of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// UTF-8, which new packets use.
    Utf8,
    /// Little-endian UTF-16.
    Utf16Le,
    /// Big-endian UTF-16.
    Utf16Be,
}

/// Decodes a packet, and returns its text and the detected encoding.
///
/// # Errors
///
/// Fails if it is neither UTF-8 nor UTF-16.
pub(crate) fn decode(bytes: &[u8]) -> Result<(String, Encoding), XmpError> {
    let starts_with_any = |starts: [&[u8]; 2]| starts.iter().any(|it| bytes.starts_with(it));
    let (units, rest) = bytes.as_chunks::<2>();
    let (text, encoding) = if starts_with_any([b"\xff\xfe", b"<\0"]) {
        let units: Vec<u16> = units.iter().map(|it| u16::from_le_bytes(*it)).collect();
        (String::from_utf16(&units).ok(), Encoding::Utf16Le)
    } else if starts_with_any([b"\xfe\xff", b"\0<"]) {
        let units: Vec<u16> = units.iter().map(|it| u16::from_be_bytes(*it)).collect();
        (String::from_utf16(&units).ok(), Encoding::Utf16Be)
    } else {
        (std::str::from_utf8(bytes).ok().map(String::from), Encoding::Utf8)
    };
    let text = text.filter(|_| encoding == Encoding::Utf8 || rest.is_empty());
    let declares_other_encoding = |text: &String| {
        let start = text.trim_start_matches('\u{feff}').strip_prefix("<?xml ");
        let start = start.and_then(|it| Some(it.split_once("?>")?.0.to_lowercase()));
        start.is_some_and(|it| it.contains("encoding") && !it.contains("utf-"))
    };
    let text = text.filter(|it| !declares_other_encoding(it));
    Ok((text.ok_or(XmpError::Encoding)?, encoding))
}

/// Encodes `text` in an encoding that [`decode`] detected.
pub(crate) fn encode(text: &str, encoding: Encoding) -> Vec<u8> {
    let units = text.encode_utf16();
    match encoding {
        Encoding::Utf8 => text.into(),
        Encoding::Utf16Le => units.flat_map(u16::to_le_bytes).collect(),
        Encoding::Utf16Be => units.flat_map(u16::to_be_bytes).collect(),
    }
}

/// Returns the values of a property: one for a simple value, or the items of an array.
///
/// # Errors
///
/// Fails if the packet is malformed or unsupported.
pub(crate) fn values(text: &str, name: PropertyName) -> Result<Vec<String>, XmpError> {
    Ok(PacketEditor::new(&parse(text)?)?.list(name)?.values())
}

fn parse(text: &str) -> Result<Document<'_>, XmpError> {
    // The parser's check for duplicate attributes is quadratic.
    if text.split('<').any(|tag| tag.matches('=').count() > ITEMS_MAX) {
        return Err(XmpError::Unsupported);
    }
    Ok(Document::parse(text)?)
}

/// Escapes `text` for XML content or a double-quoted attribute value.
pub(crate) fn escape(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    text.replace('>', "&gt;").replace('"', "&quot;")
}

/// A top-level property, written as an attribute or child element of an `rdf:Description`.
struct Property<'a> {
    /// The namespace URI and the local name.
    name: (&'a str, &'a str),
    range: Range<usize>,
    /// The `rdf:Description` that contains it.
    description: Node<'a, 'a>,
    /// `None` if it is an attribute.
    element: Option<Node<'a, 'a>>,
}

impl Property<'_> {
    fn is_keyword_property(&self) -> bool {
        self.name.0 == DLC_NAMESPACE
            || KEYWORD_LISTS.iter().any(|list| (list.namespace, list.local) == self.name)
    }
}

/// The values of one property, gathered from all of its occurrences.
#[derive(Default)]
struct PropertyValues {
    /// The byte range of each occurrence. A valid packet has at most one.
    ranges: Vec<Range<usize>>,
    /// The index in `ranges` of the occurrence that contains `items`.
    primary: usize,
    /// The byte range and value of each item of the first non-empty array.
    items: Vec<(Range<usize>, String)>,
    /// Values that are written as attributes or plain text, or in further arrays.
    other_values: Vec<String>,
}

impl PropertyValues {
    fn values(&self) -> Vec<String> {
        let items = self.items.iter().map(|item| &item.1);
        items.chain(&self.other_values).cloned().collect()
    }
}

/// A parsed packet with pending edits.
struct PacketEditor<'a> {
    text: &'a str,
    rdf: Node<'a, 'a>,
    properties: Vec<Property<'a>>,
    /// Byte ranges of `text`, and their replacements.
    edits: Vec<(Range<usize>, String)>,
    /// New descriptions, to be inserted at the end of `rdf:RDF`.
    new: String,
}

impl<'a> PacketEditor<'a> {
    fn new(document: &'a Document<'a>) -> Result<PacketEditor<'a>, XmpError> {
        let rdf = document.descendants().find(|it| it.has_tag_name((RDF, "RDF")));
        let rdf = rdf.ok_or(XmpError::NoRdf)?;
        let parent = rdf.parent_element();
        if parent.is_some_and(|it| it.tag_name().namespace() != Some("adobe:ns:meta/")) {
            return Err(XmpError::Unsupported);
        }
        let mut editor = PacketEditor {
            text: document.input_text(),
            rdf,
            properties: Vec::new(),
            edits: Vec::new(),
            new: String::new(),
        };
        for description in editor.descriptions() {
            let attributes = description.attributes();
            let attributes = attributes.map(|it| (it.namespace(), it.name(), it.range(), None));
            // RDF attributes such as `rdf:about` identify the resource, and are not properties.
            let attributes = attributes.filter(|it| it.0.is_some_and(|namespace| namespace != RDF));
            let elements = description.children().filter(Node::is_element);
            let elements = elements.map(|it| {
                let name = it.tag_name();
                (name.namespace(), name.name(), it.range(), Some(it))
            });
            let all = attributes.chain(elements);
            editor.properties.extend(all.map(|it| Property {
                name: (it.0.unwrap_or_default(), it.1),
                range: it.2,
                description,
                element: it.3,
            }));
        }
        let mut names = HashMap::new();
        for property in &editor.properties {
            let written = tag(&editor.text[property.range.clone()]);
            // One prefix for two namespaces: readers that ignore URIs would confuse the properties.
            if *names.entry(written).or_insert(property.name) != property.name {
                return Err(XmpError::Unsupported);
            }
        }
        if editor.properties.len() > ITEMS_MAX {
            return Err(XmpError::Unsupported);
        }
        Ok(editor)
    }

    fn descriptions(&self) -> impl Iterator<Item = Node<'a, 'a>> + use<'a> {
        let all = self.rdf.children();
        all.filter(|it| it.has_tag_name((RDF, "Description")))
    }

    /// Gathers the values of a property. Fails if it is a structure other than a plain RDF array.
    fn list(&self, name: PropertyName) -> Result<PropertyValues, XmpError> {
        let text = |node: Node| {
            let texts = node.descendants().filter(Node::is_text);
            let text: String = texts.filter_map(|it| it.text()).collect();
            text.trim().to_string()
        };
        let mut list = PropertyValues::default();
        for it in self.properties.iter().filter(|it| it.name == (name.namespace, name.local)) {
            list.ranges.push(it.range.clone());
            let Some(element) = it.element else {
                let value = it.description.attribute(it.name);
                list.other_values.extend(value.map(String::from));
                continue;
            };
            let Some(kind) = element.first_element_child() else {
                list.other_values.extend(Some(text(element)).filter(|it| !it.is_empty()));
                continue;
            };
            let items = kind.children().filter(Node::is_element);
            let items: Vec<_> = items.map(|it| (it.range(), text(it))).collect();
            let is_supported = ["Bag", "Seq", "Alt"].iter().any(|it| kind.has_tag_name((RDF, *it)));
            if !is_supported || element.attributes().len() > 0 || items.len() > ITEMS_MAX {
                return Err(XmpError::Unsupported);
            }
            if list.items.is_empty() {
                list.primary = list.ranges.len() - 1;
                list.items = items;
            } else {
                list.other_values.extend(items.into_iter().map(|it| it.1));
            }
        }
        Ok(list)
    }

    /// Queues the edits that make `list` contain exactly `keywords`. Items that stay are untouched.
    fn set(&mut self, name: PropertyName, list: &PropertyValues, keywords: &[String]) {
        let existing = list.values();
        let is_same = keywords.iter().all(|it| existing.contains(it))
            && existing.iter().all(|it| keywords.contains(it));
        if is_same && list.ranges.len() < 2 {
            return;
        }
        let has_primary = !list.items.is_empty() && !keywords.is_empty();
        let removed = list.ranges.iter().enumerate();
        let removed = removed.filter(|(index, _)| !has_primary || *index != list.primary);
        self.edits.extend(removed.map(|(_, range)| (range.clone(), String::new())));
        let mut missing: Vec<&String> = Vec::new();
        for keyword in keywords {
            let is_present = has_primary && list.items.iter().any(|item| item.1 == *keyword);
            if !is_present && !missing.contains(&keyword) {
                missing.push(keyword);
            }
        }
        let items = |tag: &str| {
            let item = |keyword: &&String| format!("<{tag}>{}</{tag}>", escape(keyword));
            missing.iter().map(item).collect::<String>()
        };
        if let Some((last, _)) = list.items.last().filter(|_| has_primary) {
            let surplus = list.items.iter().filter(|item| !keywords.contains(&item.1));
            let surplus = surplus.map(|item| (item.0.clone(), String::new()));
            self.edits.extend(surplus);
            self.edits.push((last.end..last.end, items(tag(&self.text[last.clone()]))));
        } else if !keywords.is_empty() {
            let rdf = self.prefix(RDF, "rdf");
            let prefix = self.prefix(name.namespace, name.prefix);
            let items = items(&format!("{rdf}:li"));
            let list =
                format!("<{prefix}:{0}><{rdf}:Bag>{items}</{rdf}:Bag></{prefix}:{0}>", name.local);
            self.add(&rdf, &[(&rdf, RDF), (&prefix, name.namespace)], "", &list);
        }
    }

    /// Returns the prefix that the packet uses for `namespace`, or else `conventional`. exiv2
    /// rejects files that have two prefixes for one namespace.
    fn prefix(&self, namespace: &str, conventional: &str) -> String {
        let known = self.properties.iter().find(|it| it.name.0 == namespace);
        let range = match known {
            Some(property) => property.range.clone(),
            None if namespace == RDF => self.rdf.range(),
            None => return conventional.into(),
        };
        let name = tag(&self.text[range]);
        name.split_once(':').map_or(conventional, |it| it.0).into()
    }

    /// Appends an `rdf:Description` that declares `prefixes`, which must include the prefix `rdf`.
    fn add(&mut self, rdf: &str, prefixes: &[(&str, &str)], attributes: &str, elements: &str) {
        let mut about = self.descriptions().filter_map(|it| it.attribute((RDF, "about")));
        let about = escape(about.next().unwrap_or_default());
        let prefixes = prefixes.iter();
        let prefixes = prefixes
            .map(|(prefix, namespace)| format!(" xmlns:{prefix}=\"{}\"", escape(namespace)));
        let prefixes: String = prefixes.collect();
        self.new += &format!(
            "<{rdf}:Description {rdf}:about=\"{about}\"{prefixes} \
             {attributes}>{elements}</{rdf}:Description>\n"
        );
    }

    /// Applies the pending edits, and returns the new text.
    fn finish(mut self) -> Result<String, XmpError> {
        let end = self.rdf.range().end;
        let rdf_text = &self.text[self.rdf.range()];
        match rdf_text.rfind("</") {
            _ if self.new.is_empty() => {}
            Some(tag) => {
                let at = self.rdf.range().start + tag;
                self.edits.push((at..at, self.new));
            }
            // `rdf:RDF` is a self-closing tag.
            None => self.edits.push((end - 2..end, format!(">{}</{}>", self.new, tag(rdf_text)))),
        }
        let mut text = self.text.to_string();
        // Apply edits back to front, so that the remaining ranges stay valid.
        self.edits.sort_by_key(|(range, _)| range.start);
        for (range, new) in self.edits.iter().rev() {
            text.replace_range(range.clone(), new);
        }
        if self.edits.is_empty() { Ok(text) } else { remove_empty_descriptions(text) }
    }
}

/// Returns the qualified name at the start of an element or attribute.
fn tag(text: &str) -> &str {
    let name = text.trim_start_matches('<');
    let end = name.find(|c: char| c.is_whitespace() || "=/>".contains(c));
    &name[..end.unwrap_or(name.len())]
}

/// Removes `rdf:Description` elements that have no properties left.
fn remove_empty_descriptions(mut text: String) -> Result<String, XmpError> {
    let document = parse(&text)?;
    let editor = PacketEditor::new(&document)?;
    let is_empty = |it: &Node| {
        let is_blank = |it: Node| it.is_text() && it.text().is_none_or(|it| it.trim().is_empty());
        // Keep the last description that carries a given non-empty `rdf:about`.
        let about = it.attribute((RDF, "about")).unwrap_or_default();
        let mut others = editor.descriptions().filter(|other| other != it);
        let is_redundant =
            about.is_empty() || others.any(|it| it.attribute((RDF, "about")) == Some(about));
        is_redundant
            && it.children().all(is_blank)
            && it.attributes().all(|it| it.namespace() == Some(RDF))
    };
    let empty: Vec<_> = editor.descriptions().filter(is_empty).map(|it| it.range()).collect();
    for range in empty.into_iter().rev() {
        let line = usize::from(text[range.end..].starts_with('\n'));
        text.replace_range(range.start..range.end + line, "");
    }
    Ok(text)
}
