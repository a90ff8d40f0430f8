//! Parses the JDBC URLs of PostgreSQL, MariaDB and MySQL.

use std::time::Duration;

use ::url::{Host, Url};

use super::Dialect;
use crate::endpoint::{self, Endpoint, TlsMode};

/// Parameters of the Java drivers that affect neither the stored values nor security.
const TUNING: &[&str] = &[
    "useUnicode",
    "characterEncoding",
    "characterSetResults",
    "autoReconnect",
    "maxReconnects",
    "failOverReadOnly",
    "cachePrepStmts",
    "prepStmtCacheSize",
    "prepStmtCacheSqlLimit",
    "useServerPrepStmts",
    "useBulkStmts",
    "useCompression",
    "useCursorFetch",
    "useLocalSessionState",
    "allowMultiQueries",
    "useLegacyDatetimeCode",
    "zeroDateTimeBehavior",
    "tinyInt1isBit",
    "nullCatalogMeansCurrent",
    "permitMysqlScheme",
    "rewriteBatchedStatements",
    "reWriteBatchedInserts",
    "socketTimeout",
    "loginTimeout",
    "tcpKeepAlive",
    "tcpNoDelay",
    "prepareThreshold",
    "preparedStatementCacheQueries",
    "preferQueryMode",
    "binaryTransfer",
    "defaultRowFetchSize",
    "assumeMinServerVersion",
    "loggerLevel",
    "autoReconnectForPools",
    "cacheResultSetMetadata",
    "cacheServerConfiguration",
    "elideSetAutoCommits",
    "maintainTimeStats",
    "useJDBCCompliantTimezoneShift",
    "defaultFetchSize",
    "preparedStatementCacheSizeMiB",
    "cancelSignalTimeout",
    "logUnclosedConnections",
];

pub(super) struct JdbcUrl {
    pub endpoint: Endpoint,
    /// PostgreSQL's `search_path`.
    pub schemas: Option<String>,
    pub application: Option<String>,
    /// The parameters that have no effect.
    pub ignored: Vec<String>,
}

/// Errors do not quote the URL, because it may hold a password.
pub(super) fn parse(text: &str, dialect: Dialect) -> Result<JdbcUrl, String> {
    let (schemes, port): (&[&str], u16) = match dialect {
        Dialect::Postgres => (&["postgresql"], 5432),
        Dialect::Mariadb => (&["mariadb", "mysql"], 3306),
    };
    let expected = || format!("jdbcUrl must have the form jdbc:{}://HOST:PORT/DATABASE, with one host", schemes[0]);
    let url = text.strip_prefix("jdbc:").and_then(|rest| Url::parse(rest).ok()).ok_or_else(expected)?;
    let host = match url.host() {
        Some(Host::Ipv6(address)) => address.to_string(),
        Some(host) => host.to_string(),
        None => return Err(expected()),
    };
    if !schemes.contains(&url.scheme()) || host.contains(',') || !url.username().is_empty() {
        return Err(expected());
    }
    // The drivers decode the path as they decode a parameter.
    let database = url_encoding::decode_form(url.path().trim_start_matches('/'));
    let database = database.ok_or("the database in jdbcUrl has an invalid escape: write `%` as `%25`")?;
    let mut endpoint = Endpoint {
        host,
        port: url.port().unwrap_or(port),
        user: String::new(),
        password: String::new(),
        database: (!database.is_empty()).then(|| database.into_owned()),
        connect_timeout: Duration::from_secs(10),
        tls_mode: TlsMode::Prefer,
        trusted: None,
        identity: None,
    };
    let (mut schemas, mut application, mut certificate, mut key) = (None, None, None, None);
    let (mut mode, mut wants_tls, mut trusts_any) = (None, None, false);
    let mut ignored = Vec::new();
    for (name, value) in url.query_pairs() {
        let value = value.into_owned();
        let flag = || match value.to_ascii_lowercase().as_str() {
            "" | "true" => Ok(true),
            "false" => Ok(false),
            _ => Err(format!("the parameter {name} of jdbcUrl must be true or false")),
        };
        match (name.to_ascii_lowercase().as_str(), dialect) {
            ("user", _) => endpoint.user = value,
            ("password", _) => endpoint.password = value,
            ("sslmode", _) => mode = Some(TlsMode::parse(&value)?),
            ("ssl" | "usessl", _) => wants_tls = Some(flag()?),
            ("trustservercertificate", Dialect::Mariadb) => trusts_any = flag()?,
            ("sslrootcert" | "serversslcert", _) => endpoint.trusted = Some(value.into()),
            ("sslcert", _) => certificate = Some(value),
            ("sslkey", _) => key = Some(value),
            ("currentschema", Dialect::Postgres) => schemas = Some(value),
            ("applicationname", Dialect::Postgres) => application = Some(value),
            ("connecttimeout", _) => {
                let number = value.parse().map_err(|_| "the parameter connectTimeout of jdbcUrl must be a number")?;
                endpoint.connect_timeout = match (number, dialect) {
                    (0, _) => Duration::MAX,
                    (_, Dialect::Postgres) => Duration::from_secs(number),
                    (_, Dialect::Mariadb) => Duration::from_millis(number),
                };
            }
            // These ask for what the sink always does.
            ("stringtype", Dialect::Postgres) if value == "unspecified" => {}
            ("rewritebatchedinserts" | "rewritebatchedstatements" | "allowpublickeyretrieval", _) if flag()? => {}
            ("servertimezone" | "connectiontimezone" | "timezone", _)
                if matches!(&*value, "UTC" | "GMT" | "Etc/UTC") => {}
            _ if TUNING.iter().any(|known| known.eq_ignore_ascii_case(&name)) => ignored.push(name.to_string()),
            _ => return Err(format!("the parameter `{name}` of jdbcUrl is not supported: remove it")),
        }
    }
    endpoint.identity = endpoint::identity(certificate.as_deref(), key.as_deref())?;
    endpoint.tls_mode = mode.unwrap_or(match wants_tls {
        None => TlsMode::Prefer,
        Some(false) => TlsMode::Disable,
        Some(true) if trusts_any => TlsMode::Require,
        Some(true) => TlsMode::VerifyFull,
    });
    Ok(JdbcUrl { endpoint, schemas, application, ignored })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(dialect: Dialect, url: &str, expected: &str) {
        let found = parse(url, dialect).map(|JdbcUrl { endpoint: at, .. }| {
            format!("{}:{}@{} {} {:?} {:?}", at.user, at.password, at.host, at.port, at.database, at.tls_mode)
        });
        let found = found.unwrap_or_else(|error| error);
        assert!(found.contains(expected), "{url}: {found}");
    }

    #[test]
    fn urls() {
        use Dialect::{Mariadb, Postgres};
        check(Postgres, "jdbc:postgresql://db/shop", r#":@db 5432 Some("shop") Prefer"#);
        check(Postgres, "jdbc:postgresql://[::1]:7/a%20b?ssl=true", r#"@::1 7 Some("a b") VerifyFull"#);
        check(Postgres, "jdbc:postgresql://db/r&d+%2B=1", r#"Some("r&d +=1")"#);
        check(Postgres, "jdbc:postgresql://db/?user=u&password=p%26&sslmode=verify-ca", "u:p&@db 5432 None VerifyCa");
        check(
            Mariadb,
            "jdbc:mysql://db/shop?useSSL=false&useUnicode=true&serverTimezone=UTC",
            r#"db 3306 Some("shop") Disable"#,
        );
        check(Mariadb, "jdbc:mariadb://db/shop?useSsl=true&trustServerCertificate=true", "Require");
        check(Mariadb, "jdbc:postgresql://db/shop", "must have the form jdbc:mariadb://");
        check(Postgres, "jdbc:postgresql://a,b/shop", "with one host");
        check(Postgres, "postgresql://db/shop", "must have the form");
        check(Postgres, "jdbc:postgresql://db/shop?socketFactory=x", "`socketFactory` of jdbcUrl is not supported");
        check(Postgres, "jdbc:postgresql://db/shop?sslcert=x", "that of its key");
    }
}
