//! The restricted XML of XMPP (RFC 6120, section 11): an element tree, a [`reader`] that enforces
//! limits, and a writer that always escapes text.

mod reader;

use std::borrow::Cow;
use std::fmt::Write as _;

pub(crate) use reader::{Error, Item, Reader, parse};

/// The namespace of `xml:lang`, whose prefix does not need to be declared.
const XML_NAMESPACE: &str = "http://www.w3.org/XML/1998/namespace";

/// An element with its attributes and content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Element {
    namespace: Cow<'static, str>,
    name: Cow<'static, str>,
    attributes: Vec<Attribute>,
    content: Vec<Node>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Attribute {
    /// Empty for nearly all attributes.
    namespace: String,
    name: Cow<'static, str>,
    value: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Node {
    Element(Element),
    Text(String),
}

impl Element {
    pub(crate) fn new(namespace: &'static str, name: &'static str) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
            attributes: Vec::new(),
            content: Vec::new(),
        }
    }

    /// Adds an attribute.
    pub(crate) fn with(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.attributes.push(Attribute {
            namespace: String::new(),
            name: name.into(),
            value: value.into(),
        });
        self
    }

    /// Appends a child element.
    pub(crate) fn with_child(mut self, element: Self) -> Self {
        self.content.push(Node::Element(element));
        self
    }

    /// Appends child elements.
    pub(crate) fn with_children(mut self, elements: impl IntoIterator<Item = Self>) -> Self {
        self.content.extend(elements.into_iter().map(Node::Element));
        self
    }

    /// Appends a text node.
    pub(crate) fn with_text(mut self, text: impl Into<String>) -> Self {
        self.content.push(Node::Text(text.into()));
        self
    }

    /// Changes the element's name and namespace, keeping its attributes and content.
    pub(crate) fn renamed(self, namespace: &'static str, name: &'static str) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
            ..self
        }
    }

    pub(crate) fn is(&self, namespace: &str, name: &str) -> bool {
        self.name == name && self.namespace == namespace
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.namespace
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn attribute(&self, name: &str) -> Option<&str> {
        let mut attributes = self.attributes.iter();
        let matching_attribute =
            attributes.find(|attribute| attribute.name == name && attribute.namespace.is_empty());
        matching_attribute.map(|attribute| &*attribute.value)
    }

    pub(crate) fn children(&self) -> impl Iterator<Item = &Self> {
        self.content.iter().filter_map(|node| match node {
            Node::Element(element) => Some(element),
            Node::Text(_) => None,
        })
    }

    pub(crate) fn child(&self, namespace: &str, name: &str) -> Option<&Self> {
        self.children().find(|child| child.is(namespace, name))
    }

    /// Returns the element's child if it has exactly one.
    pub(crate) fn only_child(&self) -> Option<&Self> {
        let mut children = self.children();
        children.next().filter(|_| children.next().is_none())
    }

    /// Applies `map` to the value of an attribute, if it is present.
    pub(crate) fn map_attribute(&mut self, name: &str, map: fn(&str) -> String) {
        let mut attributes = self.attributes.iter_mut();
        let matching_attribute =
            attributes.find(|attribute| attribute.name == name && attribute.namespace.is_empty());
        if let Some(attribute) = matching_attribute {
            attribute.value = map(&attribute.value);
        }
    }

    /// Removes the descendant elements, at any depth, for which `predicate` returns false.
    pub(crate) fn retain(&mut self, predicate: fn(&Self) -> bool) {
        self.content.retain_mut(|node| match node {
            Node::Element(element) if predicate(element) => {
                element.retain(predicate);
                true
            }
            Node::Element(_) => false,
            Node::Text(_) => true,
        });
    }

    /// Returns the element's text, excluding that of its children.
    pub(crate) fn text(&self) -> String {
        let texts = self.content.iter().filter_map(|node| match node {
            Node::Text(text) => Some(text.as_str()),
            Node::Element(_) => None,
        });
        texts.collect()
    }

    /// Returns the element's approximate size in memory, in bytes.
    pub(crate) fn memory_size(&self) -> usize {
        let attributes = self.attributes.iter();
        let attributes = attributes.map(|attribute| size_of::<Attribute>() + attribute.value.len());
        let content = self.content.iter().map(|node| match node {
            Node::Element(element) => element.memory_size(),
            Node::Text(text) => size_of::<Node>() + text.len(),
        });
        let own_bytes = size_of::<Self>() + self.namespace.len();
        own_bytes + attributes.sum::<usize>() + content.sum::<usize>()
    }

    /// Serializes the element as a standalone document, including its namespace.
    pub(crate) fn to_xml(&self) -> String {
        let mut text = String::new();
        self.write("", &mut text);
        text
    }

    /// Appends the serialized element to `out`. `outer_namespace` is the default namespace in
    /// scope.
    pub(crate) fn write(&self, outer_namespace: &str, out: &mut String) {
        // Clients expect elements in the stream namespace to use the conventional prefix.
        let prefix = if self.namespace == crate::ns::STREAMS {
            "stream:"
        } else {
            ""
        };
        let _ = write!(out, "<{prefix}{}", self.name);
        let inner_namespace = match prefix {
            "" if self.namespace == outer_namespace => outer_namespace,
            "" => {
                write_attribute("xmlns", &self.namespace, out);
                &self.namespace
            }
            _ => {
                write_attribute("xmlns:stream", &self.namespace, out);
                outer_namespace
            }
        };
        for (index, attribute) in self.attributes.iter().enumerate() {
            let name = &attribute.name;
            match attribute.namespace.as_str() {
                "" => write_attribute(name, &attribute.value, out),
                XML_NAMESPACE => write_attribute(&format!("xml:{name}"), &attribute.value, out),
                namespace => {
                    write_attribute(&format!("xmlns:a{index}"), namespace, out);
                    write_attribute(&format!("a{index}:{name}"), &attribute.value, out);
                }
            }
        }
        if self.content.is_empty() {
            out.push_str("/>");
            return;
        }
        out.push('>');
        for node in &self.content {
            match node {
                Node::Element(element) => element.write(inner_namespace, out),
                Node::Text(text) => escape(text, out),
            }
        }
        let _ = write!(out, "</{prefix}{}>", self.name);
    }
}

fn write_attribute(name: &str, value: &str, out: &mut String) {
    let _ = write!(out, " {name}='");
    for (index, line) in value.split('\n').enumerate() {
        if index > 0 {
            // A parser would normalize a literal line feed to a space.
            out.push_str("&#10;");
        }
        escape(line, out);
    }
    out.push('\'');
}

/// Appends text with all markup escaped. Characters that XML 1.0 forbids are replaced, since
/// clients of other protocols may have sent them.
fn escape(text: &str, out: &mut String) {
    for character in text.chars() {
        match character {
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '&' => out.push_str("&amp;"),
            '\'' => out.push_str("&apos;"),
            '"' => out.push_str("&quot;"),
            // A parser would normalize these to a line feed or, in an attribute, to a space.
            '\r' => out.push_str("&#13;"),
            '\t' => out.push_str("&#9;"),
            '\n' => out.push(character),
            '\0'..='\x1f' | '\u{fffe}' | '\u{ffff}' => out.push(char::REPLACEMENT_CHARACTER),
            _ => out.push(character),
        }
    }
}
