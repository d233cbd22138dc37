//! The derive macro for `wire::Wire`. The `wire` crate describes the encoding.
//!
//! The generated code only lists the names and the fields of a type. The work is done by functions
//! in `wire` that are not generic, which keeps the compile time low. With `#[wire(inline)]`, the
//! code handles the fields itself, and expects them in the order of their declaration first.

use proc_macro2::{Literal, TokenStream};
use quote::{format_ident, quote};
use syn::{Data, DataEnum, DeriveInput, Fields, Ident};

/// Implements `wire::Wire` for a struct or an enum whose fields implement it.
#[proc_macro_derive(Wire, attributes(wire))]
pub fn derive_wire(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    let input = syn::parse_macro_input!(input as DeriveInput);
    let name = &input.ident;
    let is_inline = input.attrs.iter().any(|attribute| attribute.path().is_ident("wire"));

    let (encode, decode) = match &input.data {
        Data::Struct(data) => {
            let pattern = pattern(&data.fields);
            let encode = encode(&data.fields, is_inline);
            (
                quote!(let Self #pattern = self; #encode),
                decode(&quote!(Self), &data.fields, is_inline),
            )
        }
        Data::Enum(data) => variants(name, data, is_inline),
        Data::Union(_) => return quote!(compile_error!("a union cannot be encoded");).into(),
    };

    let (parameters, arguments, bounds) = input.generics.split_for_impl();
    quote! {
        #[automatically_derived]
        impl #parameters ::wire::Wire for #name #arguments #bounds {
            fn encode(&self, out: &mut ::wire::Encoder) {
                #encode
            }

            fn decode(input: &mut ::wire::Decoder<'_>) -> ::wire::Result<Self> {
                #decode
            }
        }
    }
    .into()
}

/// Returns the bodies of `encode` and `decode` for an enum.
fn variants(name: &Ident, data: &DataEnum, is_inline: bool) -> (TokenStream, TokenStream) {
    let mut encoders = Vec::new();
    let mut decoders = Vec::new();
    for variant in &data.variants {
        let ident = &variant.ident;
        let fields = &variant.fields;
        let tag = ident.to_string();
        let has_content = !matches!(fields, Fields::Unit);
        let pattern = pattern(fields);
        let (encode, decode) = if has_content {
            (encode(fields, is_inline), decode(&quote!(Self::#ident), fields, is_inline))
        } else {
            (quote!(), quote!(Ok(Self::#ident)))
        };

        // A variant with content is a map with one entry, whose key is the name.
        let head = if is_inline {
            let map = has_content.then(|| quote!(out.map(1);));
            let encoded = encoded_name(&tag);
            quote!(#map out.encoded_name(#encoded);)
        } else {
            quote!(out.variant(#tag, #has_content);)
        };

        encoders.push(quote!(Self::#ident #pattern => { #head #encode }));
        decoders.push(quote!((tag, #has_content) if tag == #tag.as_bytes() => { #decode }));
    }

    let name = name.to_string();
    let unknown = quote!((tag, _) => Err(::wire::DecodeError::unknown_variant(#name, tag)));
    (
        quote!(match self { #(#encoders)* }),
        quote!(match input.variant()? { #(#decoders)* #unknown }),
    )
}

/// Returns one local variable for each field.
fn variables(fields: &Fields) -> Vec<Ident> {
    (0..fields.len()).map(|index| format_ident!("field_{index}")).collect()
}

/// Returns the names of named fields.
fn names(fields: &Fields) -> Vec<String> {
    fields.iter().filter_map(|field| field.ident.as_ref()).map(Ident::to_string).collect()
}

/// Returns a name as a CBOR text string.
fn encoded_name(name: &str) -> Literal {
    let length = u8::try_from(name.len()).expect("a name is shorter than 256 bytes");
    // 0x60 starts a text whose length is in the same byte, and 0x78 one whose length follows.
    let head = if length < 24 { vec![0x60 | length] } else { vec![0x78, length] };
    Literal::byte_string(&[head.as_slice(), name.as_bytes()].concat())
}

/// Returns the pattern that binds the fields to their variables.
fn pattern(fields: &Fields) -> TokenStream {
    let members = fields.members();
    let variables = variables(fields);
    quote!({ #(#members: #variables),* })
}

/// Returns the statement that encodes the variables of the fields.
fn encode(fields: &Fields, is_inline: bool) -> TokenStream {
    let names = names(fields);
    let variables = variables(fields);

    match (fields, &variables[..]) {
        (Fields::Unnamed(_), [only]) => quote!(::wire::Wire::encode(#only, out);),
        (Fields::Unnamed(_), _) => quote!(out.tuple(&[#(#variables),*]);),
        (Fields::Named(_), _) if is_inline => {
            let encoded = names.iter().map(|name| encoded_name(name));
            quote! {
                out.map(0 #(+ u64::from(!::wire::Wire::is_absent(#variables)))*);
                #(if !::wire::Wire::is_absent(#variables) {
                    out.encoded_name(#encoded);
                    ::wire::Wire::encode(#variables, out);
                })*
            }
        }
        (Fields::Named(_) | Fields::Unit, _) => quote!(out.fields(&[#((#names, #variables)),*]);),
    }
}

/// Returns the statements that decode the fields and pass them to `constructor`.
fn decode(constructor: &TokenStream, fields: &Fields, is_inline: bool) -> TokenStream {
    let members = fields.members();
    let names = names(fields);
    let variables = variables(fields);
    let count = fields.len();

    match fields {
        Fields::Unnamed(_) => {
            // A single field is encoded without an array around it.
            let header = (count != 1).then(|| quote!(input.tuple(#count)?;));
            quote!(#header Ok(#constructor { #(#members: ::wire::Wire::decode(input)?),* }))
        }
        // The fields are tried in the order of their declaration. `entries` reads the others, which
        // are unknown or in another order.
        Fields::Named(_) if is_inline => {
            let encoded = names.iter().map(|name| encoded_name(name));
            quote! {
                let mut remaining = input.map()?;
                #(let mut #variables = if remaining > 0 && input.encoded_name(#encoded) {
                    remaining -= 1;
                    Some(::wire::Wire::decode(input)?)
                } else {
                    None
                };)*
                if remaining > 0 {
                    input.entries(remaining, &mut [#((#names, &mut #variables)),*])?;
                }
                Ok(#constructor { #(#members: ::wire::or_absent(#variables, #names)?),* })
            }
        }
        Fields::Named(_) | Fields::Unit => quote! {
            #(let mut #variables = None;)*
            input.fields(&mut [#((#names, &mut #variables)),*])?;
            Ok(#constructor { #(#members: ::wire::or_absent(#variables, #names)?),* })
        },
    }
}
