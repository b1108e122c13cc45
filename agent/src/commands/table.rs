//! `weft table`: access to a network's replicated key-value tables.

use std::collections::BTreeMap;
use std::io::{self, Read};

use weft_agent_client::failure::Failure;
use weft_api::control::{
    EntryCreate, EntryResource, EntryUpdate, TableEvent, TableValue, WatchQuery,
};

use crate::cli::{
    TableCommand, TableDeleteArgs, TableGetArgs, TableLsArgs, TableWatchArgs, TableWriteArgs,
};
use crate::commands::output::{self, or_dash, printable};

/// Maximum size of a value from standard input. The agent enforces and reports its own lower limit.
const VALUE_BYTES_MAX: u64 = 1 << 20;

/// Reads, watches and writes tables.
pub(crate) async fn exec(command: TableCommand) -> Result<(), Failure> {
    match command {
        TableCommand::Ls(args) => list(args).await,
        TableCommand::Watch(args) => watch(args).await,
        TableCommand::Create(args) => create(args).await,
        TableCommand::Update(args) => update(args).await,
        TableCommand::Delete(args) => delete(args).await,
        TableCommand::Get(args) => get(args).await,
    }
}

async fn list(args: TableLsArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let Some(table) = &args.table else {
        let tables = client.tables(&args.network).await?;
        return output::list(&args.output, &tables, &["TABLE", "ENTRIES", "DRIVER"], |table| {
            vec![table.name.clone(), table.entries.to_string(), or_dash(table.driver.as_ref())]
        });
    };
    let entries = client.entries(&args.network, table).await?;
    if args.output.json {
        return output::json(&entries);
    }
    if entries.is_empty() {
        let tables = client.tables(&args.network).await?;
        if !tables.iter().any(|known| known.name == *table) {
            let known: Vec<&str> = tables.iter().map(|table| table.name.as_str()).collect();
            let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
            output::say(&format!(
                "no table `{table}` has entries on this node; tables with entries: {known}"
            ));
        }
    }
    output::table(&["KEY", "VALUE", "OWNER"], entries.iter().map(row))
}

async fn watch(args: TableWatchArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let mut events = client.watch(&args.network, &WatchQuery { table: args.table }).await?;
    while let Some(event) = events.next().await? {
        output::stream_item(&args.output, &describe(&event), &event)?;
    }
    Ok(())
}

async fn create(args: TableWriteArgs) -> Result<(), Failure> {
    let request = EntryCreate { key: args.key, value: read_value(&args.value)? };
    args.connection.client().create_entry(&args.network, &args.table, &request).await?;
    Ok(())
}

async fn update(args: TableWriteArgs) -> Result<(), Failure> {
    let request = EntryUpdate { value: read_value(&args.value)? };
    args.connection.client().update_entry(&args.network, &args.table, &args.key, &request).await?;
    Ok(())
}

async fn delete(args: TableDeleteArgs) -> Result<(), Failure> {
    args.connection.client().delete_entry(&args.network, &args.table, &args.key).await?;
    Ok(())
}

async fn get(args: TableGetArgs) -> Result<(), Failure> {
    let entry = args.connection.client().entry(&args.network, &args.table, &args.key).await?;
    if args.output.json {
        return output::json(&entry);
    }
    let value = entry.value.to_bytes().map_err(|error| Failure::failed(error.to_string()))?;
    output::value(&value)
}

/// Returns the given value, or reads standard input for `-`.
fn read_value(given: &str) -> Result<TableValue, Failure> {
    if given != "-" {
        return Ok(TableValue::Text(given.to_owned()));
    }
    let mut bytes = Vec::new();
    io::stdin()
        .lock()
        .take(VALUE_BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| Failure::failed(format!("cannot read standard input: {error}")))?;
    if bytes.len() as u64 > VALUE_BYTES_MAX {
        return Err(Failure::usage(format!(
            "the value on standard input is larger than {VALUE_BYTES_MAX} bytes"
        )));
    }
    Ok(TableValue::from_bytes(&bytes))
}

fn row(entry: &EntryResource) -> Vec<String> {
    let owner = entry.owner_name.clone().unwrap_or_else(|| entry.owner.short());
    vec![entry.key.clone(), show(Some(&entry.value), &entry.decoded), owner]
}

/// Formats a table value, using the fields that the network driver decoded from it. Without such
/// fields, shows the value as text or hexadecimal.
fn show(value: Option<&TableValue>, decoded: &BTreeMap<String, String>) -> String {
    if !decoded.is_empty() {
        let each: Vec<String> =
            decoded.iter().map(|(name, value)| format!("{name}={value}")).collect();
        return each.join(" ");
    }
    match value {
        Some(TableValue::Text(text)) => text.clone(),
        Some(TableValue::Hex(hex)) => format!("0x{hex}"),
        None => "-".to_owned(),
    }
}

fn describe(event: &TableEvent) -> String {
    let kind = event.event;
    let value = event.value.as_ref().or(event.prev.as_ref());
    printable(&format!(
        "{kind}  {}/{}  {}  by {}",
        event.table,
        event.key,
        show(value, &event.decoded),
        event.owner.short()
    ))
}

#[cfg(test)]
mod tests {
    use weft_api::control::TableEventKind;
    use weft_api::{NetworkId, NodeId};

    use super::*;

    #[test]
    fn an_event_is_one_line_whatever_it_holds() {
        let event = TableEvent {
            event: TableEventKind::Delete,
            network: NetworkId::default(),
            table: "names".to_owned(),
            key: "a\nb".to_owned(),
            value: None,
            prev: Some(TableValue::Text("v".to_owned())),
            owner: NodeId::default(),
            decoded: BTreeMap::new(),
        };
        assert_eq!(describe(&event), "delete  names/a\\nb  v  by 00000000");
    }

    #[test]
    fn decoded_value_is_preferred() {
        let decoded = BTreeMap::from([("vtep".to_owned(), "192.0.2.1".to_owned())]);
        let hex = TableValue::Hex("ff".to_owned());
        assert_eq!(show(Some(&hex), &decoded), "vtep=192.0.2.1");
        assert_eq!(show(Some(&hex), &BTreeMap::new()), "0xff");
    }
}
