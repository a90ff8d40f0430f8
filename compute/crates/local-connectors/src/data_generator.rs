//! The source `data-generator`, which invents people.

use std::sync::Arc;
use std::time::Duration;

use connector::{
    Bytes, Config, Connector, Error, InvalidConfig, Key, Output, Role, SchemaType, Source, SourceRecord, Value,
    async_trait, json, schema,
};
use rand::RngExt;
use rand::rngs::SmallRng;

pub(crate) const SOURCE: Connector = Connector {
    name: "data-generator",
    description: "Publishes invented people, for trying things out. They have a JSON schema with the fields of Pulsar's.",
    keys: &[&[Key::int("sleepBetweenMessages", 0..=86_400_000, "The pause before each message, in milliseconds.")
        .default("50")]],
    role: Role::Source(DataGenerator::make),
};

const FIRST_NAMES: [[&str; 6]; 2] =
    [["Ali", "Ben", "Chen", "Diego", "Emil", "Femi"], ["Ada", "Bea", "Chloe", "Divya", "Eva", "Fatima"]];
const LAST_NAMES: &[&str] =
    &["Garcia", "Ivanov", "Kim", "Meyer", "Nguyen", "Okafor", "Patel", "Rossi", "Silva", "Smith"];
const STREETS: &[&str] = &["High Street", "Lake Road", "Mill Lane", "Park Avenue", "Station Road"];
const CITIES: &[&str] = &["Austin", "Boston", "Chicago", "Denver", "Portland", "Seattle"];
const YEAR_MS: i64 = 31_556_952_000;
/// The beginning of 2026, at which the people have their ages.
const REFERENCE_MS: i64 = 1_767_225_600_000;

struct DataGenerator {
    pause: Duration,
}

impl DataGenerator {
    fn make(config: &Config) -> Result<Box<dyn Source>, InvalidConfig> {
        Ok(Box::new(DataGenerator { pause: config.millis("sleepBetweenMessages") }))
    }
}

#[async_trait(?Send)]
impl Source for DataGenerator {
    async fn run(&mut self, output: &Output) -> Result<(), Error> {
        let mut random = rand::make_rng::<SmallRng>();
        let definition = definition("Person", &person(&mut random)).to_string();
        let schema = Some(Arc::new(schema::of(SchemaType::Json, &definition)));
        loop {
            if !self.pause.is_zero() {
                tokio::time::sleep(self.pause).await;
            }
            let message = Bytes::from(person(&mut random).to_string()).into();
            output.send(SourceRecord { topic: None, schema: schema.clone(), message }).await?;
            output.connected();
        }
    }
}

fn person(random: &mut SmallRng) -> Value {
    let (sex, age) = (random.random_range(0..2_usize), random.random_range(18..90_i64));
    let born = REFERENCE_MS - age * YEAR_MS - random.random_range(0..YEAR_MS);
    let mut pick = |words: &[&'static str]| words[random.random_range(0..words.len())];
    let (first, middle, last) = (pick(&FIRST_NAMES[sex]), pick(&FIRST_NAMES[sex]), pick(LAST_NAMES));
    let (street, city, owner) = (pick(STREETS), pick(CITIES), pick(LAST_NAMES));
    let mut digits = |count: usize| (0..count).map(|_| random.random_range('1'..='9')).collect::<String>();
    let (user, domain) =
        (format!("{first}.{last}{}", digits(3)).to_lowercase(), format!("{owner}.example").to_lowercase());
    json!({
        "address": {"street": street, "streetNumber": digits(2), "apartmentNumber": digits(1), "postalCode": digits(5), "city": city},
        "firstName": first, "middleName": middle, "lastName": last,
        "email": format!("{user}@example.com"), "username": user, "password": digits(8),
        "sex": if sex == 0 { "MALE" } else { "FEMALE" },
        "telephoneNumber": format!("{}-555-01{}", digits(3), digits(2)),
        "dateOfBirth": born, "age": age,
        "company": {"name": format!("{owner} Ltd"), "domain": domain, "email": format!("info@{domain}"), "vatIdentificationNumber": digits(9)},
        "companyEmail": format!("{user}@{domain}"),
        "nationalIdentityCardNumber": digits(9), "nationalIdentificationNumber": digits(11), "passportNumber": digits(9),
    })
}

/// Returns the Avro schema of a field of a person.
fn definition(name: &str, sample: &Value) -> Value {
    let type_name = name[..1].to_uppercase() + &name[1..];
    let kind = match (name, sample) {
        ("dateOfBirth", _) => return json!({"type": "long", "logicalType": "timestamp-millis"}),
        ("sex", _) => json!({"type": "enum", "name": type_name, "symbols": ["MALE", "FEMALE"]}),
        (_, Value::Object(fields)) => {
            let fields: Value =
                fields.iter().map(|(name, field)| json!({"name": name, "type": definition(name, field)})).collect();
            json!({"type": "record", "name": type_name, "namespace": "org.apache.pulsar.io.datagenerator", "fields": fields})
        }
        (_, Value::Number(_)) => json!("int"),
        _ => json!("string"),
    };
    if name == "Person" { kind } else { json!(["null", kind]) }
}
