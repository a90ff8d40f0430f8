package hulse;

import org.apache.flink.configuration.Configuration;
import org.apache.flink.table.api.TableEnvironment;
import org.apache.flink.table.api.TableResult;

/** Runs statements in a local Flink, and prints the first rows of the last one. Arguments: the statements, and how many rows. */
public final class Statements {
    public static void main(String[] arguments) throws Exception {
        Configuration local = new Configuration();
        local.setString("rest.bind-address", "127.0.0.1");
        local.setString("rest.bind-port", "0");
        local.setString("jobmanager.bind-host", "127.0.0.1");
        local.setString("taskmanager.bind-host", "127.0.0.1");
        local.setString("table.local-time-zone", "UTC");
        TableEnvironment tables = TableEnvironment.create(local);
        TableResult result = null;
        for (String statement : arguments[0].strip().split(";")) {
            // Only Flink's SQL client knows SET.
            if (statement.strip().startsWith("SET ")) {
                tables.getConfig().set(statement.split("'")[1], statement.split("'")[3]);
            } else {
                result = tables.executeSql(statement);
            }
        }
        var rows = result.collect();
        for (int left = Integer.parseInt(arguments[1]); left > 0; left--) {
            var row = rows.next();
            System.out.println(row.getField(0) + "," + row.getField(1) + "," + row.getField(2));
        }
        System.exit(0);
    }
}
