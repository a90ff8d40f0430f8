package hulse;

import java.net.InetSocketAddress;
import java.util.Map;
import org.apache.hadoop.conf.Configuration;
import org.apache.iceberg.jdbc.JdbcCatalog;
import org.apache.iceberg.rest.RESTCatalogAdapter;
import org.apache.iceberg.rest.RESTCatalogServlet;
import org.eclipse.jetty.ee10.servlet.ServletContextHandler;
import org.eclipse.jetty.ee10.servlet.ServletHolder;
import org.eclipse.jetty.server.Server;

/** Serves a REST catalog with Iceberg's own code. The arguments are a port and a directory. */
public final class Catalog {
    public static void main(String[] arguments) throws Exception {
        var catalog = new JdbcCatalog();
        catalog.setConf(new Configuration());
        String database = "jdbc:sqlite:" + arguments[1] + "/catalog.db";
        catalog.initialize("test", Map.of("uri", database, "warehouse", "file://" + arguments[1], "clients", "1", "jdbc.schema-version", "V1"));
        var context = new ServletContextHandler();
        context.addServlet(new ServletHolder(new RESTCatalogServlet(new RESTCatalogAdapter(catalog))), "/*");
        var server = new Server(new InetSocketAddress("127.0.0.1", Integer.parseInt(arguments[0])));
        server.setHandler(context);
        server.start();
    }

    private Catalog() {}
}
