//! The attribute that declares a route of the admin API.

use proc_macro2::{TokenStream, TokenTree};
use quote::{ToTokens, format_ident, quote};
use syn::{FnArg, GenericArgument, ItemFn, LitStr, PathArguments, ReturnType, Signature, Type};

/// Declares the method and the path of a handler, and the shard that answers it in a cluster. It
/// expands to `#[utoipa::path]` and to the constant `ANSWERED_BY_<HANDLER>`.
///
/// ```text
/// #[route(put, "/roles/{name}", AnsweredBy::Meta)]
/// async fn put(Path(name): Path<String>, Body(to): Body<RoleSpec>) -> ApiResult<Json<Role>>
/// ```
///
/// The OpenAPI operation follows from the signature. `ListQuery` and `PlainQuery` give the query
/// parameters, `Body` gives the request body, and `Json` gives the response body. The status is 200
/// with a response body, and 204 without one. These options can follow the shard:
///
/// - `PARAMETER = "text"` describes a path parameter. The default above is "The role's name."
/// - `status`, `body`, `description` and `content_type` describe the response.
/// - An argument of `#[utoipa::path]`, such as `tag` or `params`, replaces the derived one.
#[proc_macro_attribute]
pub fn route(
    options: proc_macro::TokenStream,
    handler: proc_macro::TokenStream,
) -> proc_macro::TokenStream {
    let handler = syn::parse_macro_input!(handler as ItemFn);
    let attribute = expand(options.into(), &handler.sig);
    let attribute = attribute.unwrap_or_else(syn::Error::into_compile_error);
    quote!(#attribute #handler).into()
}

/// The options that have not been used yet, each as its tokens.
struct Options<'a>(Vec<&'a [TokenTree]>);

impl Options<'_> {
    /// Removes an option, and returns the tokens after its name.
    fn take(&mut self, name: &str) -> Option<TokenStream> {
        let index = self.0.iter().position(|option| option[0].to_string() == name)?;
        Some(self.0.remove(index)[1..].iter().cloned().collect())
    }
}

/// Generates the constant and the attribute that [`macro@route`] puts before a handler.
fn expand(options: TokenStream, handler: &Signature) -> syn::Result<TokenStream> {
    let tokens: Vec<TokenTree> = options.into_iter().collect();
    let mut parts = tokens.split(|token| token.to_string() == ",");
    let (Some([method]), Some([path])) = (parts.next(), parts.next()) else {
        return Err(syn::Error::new(handler.ident.span(), "the route needs a method and a path"));
    };
    let path: LitStr = syn::parse2(path.to_token_stream())?;

    let is_shard =
        |part: &&[TokenTree]| matches!(part, [TokenTree::Ident(name), ..] if name == "AnsweredBy");
    let Some(shard) = parts.next().filter(is_shard) else {
        let text = "the path must be followed by the shard that answers, such as AnsweredBy::Home";
        return Err(syn::Error::new(path.span(), text));
    };
    let mut options = Options(parts.filter(|part| !part.is_empty()).collect());

    // An explicit option replaces the argument that is derived from the signature.
    let mut params = path_parameters(&path.value(), &mut options);
    params.extend(query_parameters(handler));
    let params = options.take("params").unwrap_or_else(|| quote!((#(#params),*)));

    let body = extractor(handler, "Body").and_then(|mut types| types.pop());
    let body = options.take("request_body").or_else(|| body.map(|body| quote!(= #body)));
    let body = body.map(|body| quote!(request_body #body,));

    let deleted = (method.to_string() == "delete").then(|| resource(&path.value()));
    let responses = options.take("responses");
    let responses = responses.unwrap_or_else(|| response(handler, deleted, &mut options));

    // The remaining options go to `#[utoipa::path]` unchanged.
    let others = options.0.iter().map(|option| option.iter().cloned().collect::<TokenStream>());
    let constant = format_ident!("ANSWERED_BY_{}", handler.ident.to_string().to_uppercase());
    Ok(quote! {
        const #constant: AnsweredBy = #(#shard)*;
        #[utoipa::path(#method, path = #path, params #params, #body responses #responses, #(#others),*)]
    })
}

/// Returns the singular of the last collection in a path, such as `site group` for `/site-groups`.
fn resource(path: &str) -> String {
    let plural = path.rsplit('/').find(|segment| !segment.starts_with('{')).unwrap_or_default();
    let singular =
        |(ending, new): (&str, &str)| Some(plural.strip_suffix(ending)?.to_owned() + new);
    let singular = [("ies", "y"), ("xes", "x"), ("s", "")].into_iter().find_map(singular);
    singular.as_deref().unwrap_or(plural).replace('-', " ")
}

fn path_parameters(path: &str, options: &mut Options<'_>) -> Vec<TokenStream> {
    let mut parameters = Vec::new();
    for (start, _) in path.match_indices("/{") {
        let name = path[start + 2..].split('}').next().unwrap_or_default();
        let default = match name {
            "name" | "id" | "address" => format!("The {}'s {name}.", resource(&path[..start])),
            _ => format!("The {name}'s name."),
        };
        let description = options.take(name).unwrap_or_else(|| quote!(= #default));
        parameters.push(quote!((#name = String, Path, description #description)));
    }
    parameters
}

/// Returns the types whose fields are the query parameters: pagination, order and filters.
fn query_parameters(handler: &Signature) -> Vec<TokenStream> {
    let list = extractor(handler, "ListQuery");
    let mut parameters = Vec::new();
    if list.is_some() {
        parameters.push(quote!(admin_api::PageQuery));
    }

    // `ListQuery` names the filter before the order.
    let types = list.or_else(|| extractor(handler, "PlainQuery")).unwrap_or_default();
    let types = types.into_iter().rev().filter(|query| arguments_of(query, "NoFilter").is_none());
    parameters.extend(types.map(|query| quote!(#query)));
    parameters
}

/// Returns the argument of `responses` for a handler that has one successful response. `deleted`
/// names the resource of a DELETE request.
fn response(
    handler: &Signature,
    deleted: Option<String>,
    options: &mut Options<'_>,
) -> TokenStream {
    let json = match &handler.output {
        ReturnType::Type(_, output) => {
            arguments_of(output, "Json").and_then(|mut types| types.pop())
        }
        ReturnType::Default => None,
    };
    let body = options.take("body").or_else(|| json.map(|json| quote!(= #json)));
    let default_status = if body.is_some() { quote!(= 200) } else { quote!(= 204) };
    let status = options.take("status").unwrap_or(default_status);
    let body = body.map(|body| quote!(, body #body));

    let default_text = deleted.map(|resource| format!("The {resource} was deleted."));
    let description =
        options.take("description").or_else(|| default_text.map(|text| quote!(= #text)));
    let description = description.map(|text| quote!(, description #text));

    let content_type = options.take("content_type").map(|text| quote!(, content_type #text));
    quote!(((status #status #description #body #content_type)))
}

/// Returns the type arguments of the extractor `name`, if the handler has it.
fn extractor<'a>(handler: &'a Signature, name: &str) -> Option<Vec<&'a Type>> {
    handler.inputs.iter().find_map(|input| match input {
        FnArg::Typed(input) => arguments_of(&input.ty, name),
        FnArg::Receiver(_) => None,
    })
}

/// Searches `outer` for the type `name`, and returns its type arguments.
fn arguments_of<'a>(outer: &'a Type, name: &str) -> Option<Vec<&'a Type>> {
    if let Type::Tuple(tuple) = outer {
        return tuple.elems.iter().find_map(|inner| arguments_of(inner, name));
    }

    let Type::Path(outer) = outer else { return None };
    let last = outer.path.segments.last()?;
    let mut types = Vec::new();
    if let PathArguments::AngleBracketed(arguments) = &last.arguments {
        for argument in &arguments.args {
            if let GenericArgument::Type(inner) = argument {
                types.push(inner);
            }
        }
    }

    if last.ident == name {
        return Some(types);
    }
    types.into_iter().find_map(|inner| arguments_of(inner, name))
}
