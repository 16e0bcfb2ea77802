//! Repository URLs in messages and views.
//!
//! Invariant: no part of a password or query is shown, even if the URL is malformed. A URL parser
//! cannot ensure this: it reads `s3://KEY:12/34@bucket` as a host, a port and a path.

/// Returns `url` without what may be credentials. A URL that has none is unchanged.
pub fn redact(url: &str) -> String {
    let scheme = url.split_once(":/").map(|(scheme, _)| scheme);
    let scheme = scheme.filter(|s| s.chars().all(|c| c.is_ascii_alphanumeric()));
    let rest = scheme.map_or(url, |s| url[s.len() + 1..].trim_start_matches('/'));
    let prefix = &url[..url.len() - rest.len()];
    if prefix == "file:///" || prefix == "file:/" {
        return url.to_owned();
    }
    let (place, query) = rest.split_once(['?', '#']).unwrap_or((rest, ""));
    // The `?` or `#` may be part of a password, or the `@` part of a query.
    if query.contains('@') {
        return format!("{prefix}...");
    }
    let authority = place.split('/').next().unwrap_or_default();
    let place = match place.rsplit_once('@') {
        Some((_, after)) if authority.contains([':', '@']) => after,
        _ => place,
    };
    format!("{prefix}{place}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_removed_from_any_spelling() {
        for (url, shown) in [
            ("s3://KEY:secret@bucket/a", "s3://bucket/a"),
            ("s3://KEY:12/secret@bucket/a", "s3://bucket/a"),
            ("s3://KEY:/secret@bucket/a", "s3://bucket/a"),
            ("s3://KEY:se@cret@bucket/a", "s3://bucket/a"),
            ("s3:/KEY:secret@bucket/a", "s3:/bucket/a"),
            ("s3:KEY:secret@bucket/a", "bucket/a"),
            ("KEY:secret@bucket/a", "bucket/a"),
            ("file://user:secret@host/a", "file://host/a"),
            ("s3://bucket/a?key=secret", "s3://bucket/a"),
            ("s3://bucket/a?key=se@cret", "s3://..."),
            ("s3://KEY:se#cret@bucket/a", "s3://..."),
        ] {
            assert_eq!(redact(url), shown);
        }
        for plain in ["", "s3://bucket/team@x", "file:///mnt/a:b@c", "/mnt/b@ck"] {
            assert_eq!(redact(plain), plain);
        }
    }
}
