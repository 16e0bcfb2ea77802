//! The chart's CRDs against the operator's types.
#![expect(clippy::unwrap_used, reason = "tests")]

use serde_json::{Value, json};

use super::*;
use crate::release::CRDS;

/// A value with every field of a schema, and the `n`th word of each enum.
fn sample(schema: &Value, n: usize) -> Value {
    if let Some(words) = schema["enum"].as_array() {
        return words[n % words.len()].clone();
    }
    if let Some(fields) = schema["properties"].as_object() {
        return fields.iter().map(|(k, v)| (k, sample(v, n))).collect();
    }
    match schema["type"].as_str().unwrap() {
        "object" => json!({ "key": sample(&schema["additionalProperties"], n) }),
        "array" => json!([sample(&schema["items"], n)]),
        "integer" => json!(7),
        "boolean" => json!(true),
        _ if schema["format"] == "date-time" => json!("2020-01-01T00:00:00Z"),
        _ => json!("text"),
    }
}

/// A field that only the CRD has is lost in the round trip, and one that only the type has appears.
fn check<S: Spec>() {
    let crds = CRDS.map(|text| serde_saphyr::from_str::<Value>(text).unwrap());
    let name = format!("{}.{}", S::PLURAL, S::GROUP);
    let crd = crds.iter().find(|crd| crd["metadata"]["name"] == name);
    let crd = &crd.unwrap()["spec"];
    assert_eq!(crd["names"]["kind"], S::KIND);
    assert_eq!(crd["versions"][0]["name"], S::VERSION);
    for n in 0..8 {
        let mut full = sample(&crd["versions"][0]["schema"]["openAPIV3Schema"], n);
        full["metadata"] = json!({});
        let typed: Custom<S> = serde_json::from_value(full.clone()).unwrap();
        assert_eq!(json!(typed.spec), *full.get("spec").unwrap_or(&json!({})));
        assert_eq!(json!(typed.status), full["status"]);
    }
    serde_json::from_value::<Custom<S>>(json!({ "metadata": {}, "status": {} })).unwrap();
}

#[test]
fn every_crd_has_exactly_the_fields_of_its_type() {
    let checks: [fn(); CRDS.len()] = [
        check::<NodeSpec>,
        check::<PoolSpec>,
        check::<VolumeSpec>,
        check::<PointsSpec>,
        check::<RevertSpec>,
        check::<ForkSpec>,
    ];
    checks.iter().for_each(|check| check());
}
