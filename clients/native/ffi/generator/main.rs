//! Generates the bindings from the source of `roost-sdk`, so that every public method and type is
//! available, with its documentation, in every language.

mod csharp;
mod rust;

use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

use quote::ToTokens;
use syn::{Attribute, Field, FnArg, ImplItem, ImplItemFn, Item, Type, Visibility};

/// The methods that return objects. Their bindings are written by hand.
const HANDWRITTEN: [&str; 2] = ["open", "subscribe"];

/// The public API of `roost-sdk`.
#[derive(Default)]
struct Api {
    methods: Vec<ImplItemFn>,
    structs: Vec<syn::ItemStruct>,
    enums: Vec<syn::ItemEnum>,
}

fn main() -> Result<(), Box<dyn Error>> {
    let is_public = |visibility: &Visibility| matches!(visibility, Visibility::Public(_));
    let mut api = Api::default();
    for item in parse("../src/types")? {
        match item {
            Item::Struct(item) if is_public(&item.vis) => api.structs.push(item),
            Item::Enum(item) if is_public(&item.vis) => api.enums.push(item),
            _ => {}
        }
    }
    for item in parse("../src/api")? {
        let Item::Impl(block) = item else { continue };
        for item in block.items {
            if let ImplItem::Fn(method) = item
                && source(&block.self_ty) == "Roost"
                && is_public(&method.vis)
                && !HANDWRITTEN.iter().any(|name| method.sig.ident == name)
            {
                api.methods.push(method);
            }
        }
    }
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("uniffi_api.rs"), rust::uniffi_api(&api))?;
    fs::write(out.join("dispatch.rs"), rust::dispatch(&api))?;
    fs::write(out.join("Api.cs"), csharp::api(&api))?;
    Ok(())
}

fn parse(directory: &str) -> Result<Vec<Item>, Box<dyn Error>> {
    println!("cargo:rerun-if-changed={directory}");
    let mut files = fs::read_dir(directory)?.collect::<Result<Vec<_>, _>>()?;
    files.retain(|file| {
        file.path()
            .extension()
            .is_some_and(|extension| extension == "rs")
    });
    files.sort_by_key(fs::DirEntry::path);
    let mut items = Vec::new();
    for file in files {
        items.extend(syn::parse_file(&fs::read_to_string(file.path())?)?.items);
    }
    Ok(items)
}

fn source(node: &impl ToTokens) -> String {
    node.to_token_stream().to_string()
}

fn parameters(method: &ImplItemFn) -> Vec<(String, &Type)> {
    let parameters = method.sig.inputs.iter().filter_map(|input| match input {
        FnArg::Typed(input) => Some((source(&input.pat), &*input.ty)),
        FnArg::Receiver(_) => None,
    });
    parameters.collect()
}

/// Returns a doc comment up to its `# Examples` section, because the examples are in Rust.
fn doc_lines(attributes: &[Attribute]) -> Vec<String> {
    let values = attributes
        .iter()
        .filter_map(|attribute| attribute.meta.require_name_value().ok());
    let lines =
        values.filter_map(|pair| syn::parse2::<syn::LitStr>(pair.value.to_token_stream()).ok());
    let mut lines: Vec<_> = lines
        .map(|line| line.value().replace("# Errors", "Errors:"))
        .take_while(|line| line.trim() != "# Examples")
        .collect();
    lines.pop_if(|line| line.is_empty());
    lines
}

fn is_option(ty: &Type) -> bool {
    source(ty).starts_with("Option <")
}

/// Whether the app can omit a field of a struct.
fn has_default(item: &syn::ItemStruct, field: &Field) -> bool {
    let mut attributes = item.attrs.iter().chain(&field.attrs);
    is_option(&field.ty)
        || attributes.any(|attribute| {
            attribute.path().is_ident("serde") && source(attribute).contains("default")
        })
}
