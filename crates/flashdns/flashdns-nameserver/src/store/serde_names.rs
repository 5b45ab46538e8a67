//! Domain names in stored JSON, in presentation format. `flashdns-core` does not depend on serde.

use flashdns_core::DnsName;
use serde::{Deserialize, Deserializer, Serializer, de::Error};

fn parse<E: Error>(text: &str) -> Result<DnsName, E> {
    text.parse().map_err(E::custom)
}

pub(crate) fn serialize<S: Serializer>(name: &DnsName, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(name)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<DnsName, D::Error> {
    parse(&String::deserialize(deserializer)?)
}

pub(crate) mod list {
    use super::{Deserialize, Deserializer, DnsName, Serializer, parse};

    pub(crate) fn serialize<S: Serializer>(names: &[DnsName], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(names.iter().map(ToString::to_string))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<DnsName>, D::Error> {
        let texts = Vec::<String>::deserialize(deserializer)?;
        texts.iter().map(|text| parse(text)).collect()
    }
}

pub(crate) mod optional {
    use super::{Deserialize, Deserializer, DnsName, Serializer, parse};

    pub(crate) fn serialize<S: Serializer>(name: &Option<DnsName>, serializer: S) -> Result<S::Ok, S::Error> {
        serde::Serialize::serialize(&name.as_ref().map(ToString::to_string), serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<DnsName>, D::Error> {
        let text = Option::<String>::deserialize(deserializer)?;
        text.as_deref().map(parse).transpose()
    }
}
