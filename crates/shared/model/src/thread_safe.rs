//! Declares a large struct `Send` and `Sync`, which shortens the build (ADR 97).

/// Implements `Send` and `Sync` for a struct, and fails to compile unless all its fields have both.
///
/// The compiler otherwise derives these traits from every type inside the struct, again for each
/// future that holds it. The argument is a pattern that names all fields.
///
/// ```compile_fail,E0277
/// struct Shared {
///     count: std::rc::Rc<u8>,
/// }
/// model::thread_safe!(Shared { count });
/// ```
#[macro_export]
macro_rules! thread_safe {
    ($name:ident { $($(#[cfg($condition:meta)])? $field:ident),+ $(,)? }) => {
        #[allow(unsafe_code, reason = "the compiler checks each field")]
        const _: fn(&$name) = {
            // SAFETY: the closure below compiles only if every field is `Send`.
            unsafe impl Send for $name {}
            // SAFETY: the closure below compiles only if every field is `Sync`.
            unsafe impl Sync for $name {}

            fn check(_: &(impl Send + Sync)) {}
            |$name { $($(#[cfg($condition)])? $field),+ }| {
                $($(#[cfg($condition)])? check($field);)+
            }
        };
    };
}
