//! The schema endpoints.

use broker::BrokerConfig;

use super::fixture::with_fixture;
use crate::Settings;

#[test]
fn versions_are_registered_and_deleted() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let t = "/admin/v2/schemas/public/default/t";
        let table = r#"
            GET {t}/schema => 404 reason: Schema not found
            GET {t}/schemas => 200 {"getSchemaResponses":[]}
            DELETE {t}/schema => 404 reason: Schema not found
            POST {t}/schema {"type":"NOPE"} => 422
            POST {t}/schema => 400
            POST {t}/schema {"type":"AVRO","schema":"{}"} => 422
            POST {t}/schema {"type":"AVRO","schema":"\"int\"","properties":{"k":"v"}} => 200 {"version":{"version":0}}
            POST {t}/schema {"type":"AVRO","schema":"\"int\"","properties":{"k":"v"}} => 200 {"version":{"version":0}}
            POST {t}/schema {"type":"AVRO","schema":"\"string\""} => 409 reason: Error during schema compatibility check with strategy FULL: org.apache.avro.SchemaValidationException: Unable to read schema: *
            POST {t}/schema {"type":"STRING","schema":""} => 409 reason: Incompatible schema: exists schema type AVRO, new schema type STRING
            POST {t}/compatibility {"type":"AVRO","schema":"\"string\""} => 200 {"compatibility":false,"schemaCompatibilityStrategy":"FULL"}
            POST {t}/version {"type":"AVRO","schema":"\"int\""} => 200 {"version":0}
            POST {t}/version {"type":"AVRO","schema":"\"long\""} => 200 {"version":null}
            GET {t}/schema => 200 {"data":"\"int\"","properties":{"k":"v"},"timestamp":*
            GET {t}/schema/0 => 200 {"data":"\"int\"","properties":{"k":"v"},"timestamp":*
            GET {t}/schema/1 => 404 reason: Schema not found
            GET {t}/schema/x => 404
            GET {t}/schemas => 200 {"getSchemaResponses":[{"data":"\"int\""*
            GET {t}/metadata => 200 {"index":[{"entryId":0,"ledgerId":*
            DELETE {t}/schema => 200 {"version":1}
            GET {t}/schema => 404 reason: Schema not found
            GET {t}/schema/0 => 404 reason: Schema not found
            GET {t}/schemas => 200 {"getSchemaResponses":[]}
            DELETE {t}/schema => 404 reason: Schema not found
            PUT /admin/v2/namespaces/public/default/schemaCompatibilityStrategy "BACKWARD" => 204
            POST {t}/schema {"type":"AVRO","schema":"\"int\""} => 200 {"version":{"version":2}}
            POST {t}/schema {"type":"AVRO","schema":"\"long\""} => 200 {"version":{"version":3}}
            POST {t}/compatibility {"type":"AVRO","schema":"\"int\""} => 200 {"compatibility":false,"schemaCompatibilityStrategy":"BACKWARD"}
            DELETE {t}/schema?force=true => 200 {"version":3}
            GET {t}/schemas => 200 {"getSchemaResponses":[]}
            POST /admin/v2/schemas/public/nope/t/schema {"type":"STRING","schema":""} => 404
        "#;
        fixture.check(&table.replace("{t}", t)).await;
    });
}

#[test]
fn a_key_value_schema_is_shown_as_json() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let pair =
            r#"{"type":"KEY_VALUE","schema":"{\"key\":\"int\",\"value\":{\"type\":\"map\",\"values\":\"int\"}}"}"#;
        let t = "/admin/v2/schemas/public/default/pair/schema";
        let (status, body) = fixture.request(&format!("POST {t} {pair}")).await;
        assert_eq!((status, body.as_str()), (200, r#"{"version":{"version":0}}"#));
        let (_, body) = fixture.request(&format!("GET {t}")).await;
        let found: serde_json::Value = serde_json::from_str(&body).unwrap();
        let data: serde_json::Value = serde_json::from_str(found["data"].as_str().unwrap()).unwrap();
        assert_eq!(data, serde_json::json!({"key": "int", "value": {"type": "map", "values": "int"}}));
        assert_eq!(found["type"], "KEY_VALUE");
        fixture.check(&format!(r#"POST {t} {{"type":"KEY_VALUE","schema":"nope"}} => 422"#)).await;
    });
}

#[test]
fn a_key_value_schema_keeps_the_order_of_its_members() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let schema = r#"{"key": "", "value": {"type": "record", "name": "R", "doc": "a \" b\\", "fields": [ ]}}"#;
        let properties = serde_json::json!({"key.schema.type": "STRING", "value.schema.type": "AVRO"});
        let body = serde_json::json!({"type": "KEY_VALUE", "schema": schema, "properties": properties});
        let t = "/admin/v2/schemas/public/default/pair/schema";
        assert_eq!(fixture.request(&format!("POST {t} {body}")).await.0, 200);
        let found: serde_json::Value = serde_json::from_str(&fixture.request(&format!("GET {t}")).await.1).unwrap();
        assert_eq!(found["data"], r#"{"key":"","value":{"type":"record","name":"R","doc":"a \" b\\","fields":[]}}"#);
    });
}
