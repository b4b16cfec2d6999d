//! The Kubernetes CEL libraries for IP addresses and CIDRs, with the semantics of Go's `net/netip`.
//! [`crate::functions`] has the CEL name and the signatures of each function. `args[0]` is the target of a method.

use std::net::IpAddr;

use ipnet::IpNet;

use super::{failed, no_overload, text_of};
use crate::functions::Outcome;
use crate::value::{Other, RunError, Value};
use crate::work::Work;
use kontiki_values::field::go_quote;
use kontiki_values::go;

fn is_ipv4_mapped(ip: IpAddr) -> bool {
    ip.to_canonical() != ip
}

fn parse_ip(text: &str) -> Result<IpAddr, RunError> {
    let quoted = || go_quote(text);
    Err(RunError::new(match go::ip::address(text) {
        Some(ip) if !is_ipv4_mapped(ip) => return Ok(ip),
        Some(_) => format!("IPv4-mapped IPv6 address {} is not allowed", quoted()),
        None if text.contains('%') => format!("IP address {} with zone value is not allowed", quoted()),
        None => {
            format!(
                "IP Address {0} parse error during conversion from string: ParseAddr({0}): unable to parse IP",
                quoted()
            )
        }
    }))
}

fn parse_cidr(text: &str) -> Result<IpNet, RunError> {
    let reason = match (go::ip::network(text), text.rsplit_once('/')) {
        (Some(net), _) if !is_ipv4_mapped(net.addr()) => return Ok(net),
        (Some(_), _) => return failed(format!("IPv4-mapped IPv6 address {} is not allowed", go_quote(text))),
        (None, None) => "no '/'".to_owned(),
        (None, Some((ip, _))) if go::ip::address(ip).is_none() => {
            format!("ParseAddr({}): unable to parse IP", go_quote(ip))
        }
        (None, Some((_, length))) => format!("bad bits after slash: {}", go_quote(length)),
    };
    failed(format!(
        "network address parse error during conversion from string: netip.ParsePrefix({}): {reason}",
        go_quote(text)
    ))
}

fn ip(value: &Value<'_>) -> Result<IpAddr, RunError> {
    if let Value::Other(other) = value
        && let Other::Ip(ip) = **other
    {
        return Ok(ip);
    }
    Err(RunError::no_such_overload())
}

fn net(value: &Value<'_>) -> Result<IpNet, RunError> {
    if let Value::Other(other) = value
        && let Other::Cidr(net) = **other
    {
        return Ok(net);
    }
    Err(RunError::no_such_overload())
}

pub fn to_ip<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    let ip = match &args[0] {
        Value::Text(text) => parse_ip(text)?,
        value => net(value)?.addr(),
    };
    Ok(Other::Ip(ip).into())
}

pub fn is_ip<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Value::Bool(parse_ip(text_of(&args[0])?).is_ok()))
}

pub fn is_canonical<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    let text = text_of(&args[0])?;
    Ok(Value::Bool(parse_ip(text)?.to_string() == text))
}

pub fn family<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Value::Int(if ip(&args[0])?.is_ipv4() { 4 } else { 6 }))
}

pub fn is_unspecified<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Value::Bool(ip(&args[0])?.is_unspecified()))
}

pub fn is_loopback<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Value::Bool(ip(&args[0])?.is_loopback()))
}

pub fn is_link_local_multicast<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Value::Bool(match ip(&args[0])? {
        IpAddr::V4(ip) => ip.octets()[..3] == [224, 0, 0],
        // Multicast (`ff`) with any flags and link-local scope (`2`).
        IpAddr::V6(ip) => ip.segments()[0] & 0xff0f == 0xff02,
    }))
}

fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

pub fn is_link_local_unicast<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Value::Bool(is_link_local(ip(&args[0])?)))
}

pub fn is_global_unicast<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    let ip = ip(&args[0])?;
    let broadcast = matches!(ip, IpAddr::V4(ip) if ip.is_broadcast());
    let special = ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || is_link_local(ip);
    Ok(Value::Bool(!broadcast && !special))
}

pub fn to_cidr<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Other::Cidr(parse_cidr(text_of(&args[0])?)?).into())
}

pub fn is_cidr<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Value::Bool(parse_cidr(text_of(&args[0])?).is_ok()))
}

pub fn contains_ip<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    let other = match &args[1] {
        Value::Text(text) => parse_ip(text)?,
        value => ip(value)?,
    };
    Ok(Value::Bool(net(&args[0])?.contains(&other)))
}

pub fn contains_cidr<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    let other = match &args[1] {
        Value::Text(text) => parse_cidr(text)?,
        value => net(value)?,
    };
    Ok(Value::Bool(net(&args[0])?.trunc().contains(&other.trunc())))
}

pub fn prefix_length<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    Ok(Value::Int(net(&args[0])?.prefix_len().into()))
}

pub fn masked<'d>(_: &mut Work, args: &[Value<'d>]) -> Outcome<'d> {
    match args {
        [value] => Ok(Other::Cidr(net(value)?.trunc()).into()),
        _ => no_overload(),
    }
}
