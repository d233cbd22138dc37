//! Functions that read hexadecimal text, and numbers in bytes.

use cel::common::functions::Function;
use cel::common::types::{BYTES_TYPE, CelBytes, CelDouble, CelInt, CelUInt, INT_TYPE, STRING_TYPE};
use cel::common::value::CowVal;
use cel::{DeclarationError, Env, ExecutionError};

use super::{Arguments, Evaluated, string, text};

pub(super) fn declare(environment: &mut Env) -> Result<(), DeclarationError> {
    environment.add_overload("hex.decode", "string", vec![STRING_TYPE], decode)?;
    environment.add_overload("hex.encode", "bytes", vec![BYTES_TYPE], encode)?;
    environment.add_overload("hex.toInt", "string", vec![STRING_TYPE], to_int)?;
    let readers: [(&str, Function); 6] = [
        ("intBE", signed::<true>),
        ("intLE", signed::<false>),
        ("uintBE", unsigned::<true>),
        ("uintLE", unsigned::<false>),
        ("floatBE", float::<true>),
        ("floatLE", float::<false>),
    ];
    readers.into_iter().try_for_each(|(name, read)| {
        environment.add_member_overload(name, name, BYTES_TYPE, vec![INT_TYPE, INT_TYPE], read)
    })
}

fn bytes<'a>(arguments: &'a [CowVal<'_, '_>]) -> &'a [u8] {
    arguments[0].downcast_ref::<CelBytes<'_>>().map(|bytes| bytes.inner()).unwrap_or_default()
}

fn digits<'a>(arguments: &'a [CowVal<'_, '_>]) -> &'a str {
    text(arguments, 0).trim().trim_start_matches("0x")
}

fn decode<'b, 'v>(arguments: Arguments<'b, 'v>) -> Evaluated<'b, 'v> {
    let bytes = hex::decode(digits(&arguments));
    let bytes = bytes.map_err(|error| ExecutionError::function_error("hex.decode", error))?;
    Ok(CowVal::owned(CelBytes::from(bytes)))
}

fn encode<'b, 'v>(arguments: Arguments<'b, 'v>) -> Evaluated<'b, 'v> {
    Ok(string(hex::encode(bytes(&arguments))))
}

fn to_int<'b, 'v>(arguments: Arguments<'b, 'v>) -> Evaluated<'b, 'v> {
    let number = u64::from_str_radix(digits(&arguments), 16);
    number.map(integer).map_err(|error| ExecutionError::function_error("hex.toInt", error))
}

/// Returns an `int` if the number fits, because literals have that type.
fn integer<'b, 'v>(number: u64) -> CowVal<'b, 'v> {
    match i64::try_from(number) {
        Ok(number) => CowVal::owned(CelInt::from(number)),
        Err(_) => CowVal::owned(CelUInt::from(number)),
    }
}

/// Returns the bits of the field that an offset and a length select, and their number.
fn field(
    arguments: &[CowVal<'_, '_>],
    is_big_endian: bool,
) -> Result<(u64, usize), ExecutionError> {
    let argument =
        |index: usize| usize::try_from(*arguments[index].downcast_ref::<CelInt>()?.inner()).ok();
    let bytes = bytes(arguments);
    let field = match (argument(1), argument(2)) {
        (Some(offset), Some(length)) => bytes.get(offset..).and_then(|rest| rest.get(..length)),
        _ => None,
    };
    let field = field.filter(|field| (1..=8).contains(&field.len())).ok_or_else(|| {
        let reason =
            format!("the offset and the length must select 1 to 8 of the {} bytes", bytes.len());
        ExecutionError::function_error("bytes", reason)
    })?;

    let append = |bits: u64, byte: &u8| bits << 8 | u64::from(*byte);
    let bits =
        if is_big_endian { field.iter().fold(0, append) } else { field.iter().rfold(0, append) };
    Ok((bits, 8 * field.len()))
}

fn signed<'b, 'v, const BIG_ENDIAN: bool>(arguments: Arguments<'b, 'v>) -> Evaluated<'b, 'v> {
    let (bits, count) = field(&arguments, BIG_ENDIAN)?;
    Ok(CowVal::owned(CelInt::from(bits.cast_signed() << (64 - count) >> (64 - count))))
}

fn unsigned<'b, 'v, const BIG_ENDIAN: bool>(arguments: Arguments<'b, 'v>) -> Evaluated<'b, 'v> {
    Ok(integer(field(&arguments, BIG_ENDIAN)?.0))
}

fn float<'b, 'v, const BIG_ENDIAN: bool>(arguments: Arguments<'b, 'v>) -> Evaluated<'b, 'v> {
    let number: f64 = match field(&arguments, BIG_ENDIAN)? {
        // The double gets the digits of the float, so that 0.1 stays 0.1.
        (bits, 32) => f32::from_bits(bits as u32).to_string().parse().unwrap_or(f64::NAN),
        (bits, 64) => f64::from_bits(bits),
        _ => return Err(ExecutionError::function_error("bytes", "a float has 4 or 8 bytes")),
    };
    Ok(CowVal::owned(CelDouble::from(number)))
}
