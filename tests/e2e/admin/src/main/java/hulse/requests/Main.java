package hulse.requests;

import com.fasterxml.jackson.databind.ObjectMapper;
import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import jdk.jshell.JShell;
import jdk.jshell.SnippetEvent;
import org.apache.pulsar.client.admin.PulsarAdmin;

/**
 * Tells which requests the original's admin client makes: reads expressions of Java, in which {@code admin} is the
 * client, a line with {@code " ; "} between them, and prints the requests that each line led to.
 */
public final class Main {
    private static final ObjectMapper JSON = new ObjectMapper();
    private static final List<String> REQUESTS = new ArrayList<>();

    /** The expressions' way to the client. */
    public static PulsarAdmin admin;

    public static void main(String[] arguments) throws Exception {
        HttpServer server = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 0);
        server.createContext("/", Main::record);
        server.setExecutor(Executors.newCachedThreadPool());
        server.start();
        admin = PulsarAdmin.builder().serviceHttpUrl("http://127.0.0.1:" + server.getAddress().getPort())
                .requestTimeout(60, TimeUnit.SECONDS)
                .readTimeout(60, TimeUnit.SECONDS)
                .build();
        // In this process, so that it shares the client.
        try (JShell shell = JShell.builder().executionEngine("local").build()) {
            for (String line : PREAMBLE) {
                evaluate(shell, line);
            }
            BufferedReader in = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
            for (String line = in.readLine(); line != null; line = in.readLine()) {
                synchronized (REQUESTS) {
                    REQUESTS.clear();
                }
                for (String expression : line.split(" ; ")) {
                    evaluate(shell, expression + ";");
                }
                synchronized (REQUESTS) {
                    System.out.println(String.join(" ; ", REQUESTS));
                }
            }
        }
        System.out.flush();
        Runtime.getRuntime().halt(0);
    }

    private static final String[] PREAMBLE = {
        "import hulse.requests.Main;",
        "import java.util.*;",
        "import java.util.concurrent.TimeUnit;",
        "import org.apache.pulsar.client.admin.*;",
        "import org.apache.pulsar.client.api.*;",
        "import org.apache.pulsar.client.api.transaction.TxnID;",
        "import org.apache.pulsar.client.impl.MessageIdImpl;",
        "import org.apache.pulsar.common.naming.*;",
        "import org.apache.pulsar.common.policies.data.*;",
        "import org.apache.pulsar.common.protocol.schema.PostSchemaPayload;",
        "PulsarAdmin admin = Main.admin;",
    };

    private static void evaluate(JShell shell, String source) {
        for (SnippetEvent event : shell.eval(source)) {
            if (event.status() == jdk.jshell.Snippet.Status.REJECTED) {
                shell.diagnostics(event.snippet()).forEach(problem -> System.err.println(problem.getMessage(null)));
                System.err.println("not understood: " + source);
            } else if (System.getenv("SHOW_VALUES") != null) {
                System.err.println(source + "\n  " + event.value() + " " + event.exception());
            }
        }
    }

    /** Whatever no expression reads on with is refused: so the client gives up at once. */
    private static void record(HttpExchange exchange) throws IOException {
        byte[] body = exchange.getRequestBody().readAllBytes();
        String request = exchange.getRequestMethod() + " " + exchange.getRequestURI();
        boolean isForm = String.valueOf(exchange.getRequestHeaders().getFirst("Content-Type")).startsWith("multipart/form-data");
        synchronized (REQUESTS) {
            REQUESTS.add(body.length == 0 ? request : request + " " + (isForm ? "form" : plain(body)));
        }
        String path = exchange.getRequestURI().getPath();
        String answer = exchange.getRequestMethod().equals("GET") ? ANSWERS.get(path) : null;
        if (path.startsWith("/lookup/")) {
            answer = "{\"brokerUrl\":\"pulsar://a:6650\"}";
        }
        byte[] bytes = (answer == null ? "{}" : answer).getBytes(StandardCharsets.UTF_8);
        exchange.getResponseHeaders().add("Content-Type", "application/json");
        exchange.sendResponseHeaders(answer == null ? 500 : 200, bytes.length);
        exchange.getResponseBody().write(bytes);
        exchange.close();
    }

    private static final Map<String, String> ANSWERS = new TreeMap<>(Map.of(
            "/admin/v2/clusters", "[\"standalone\"]",
            "/admin/v2/persistent/t/n/two/partitions", "{\"partitions\":2}",
            "/admin/v2/persistent/t/n/y/partitions", "{\"partitions\":0}",
            "/admin/v2/tenants/mine", "{\"adminRoles\":[\"boss\"],\"allowedClusters\":[\"standalone\"]}"));

    /** With sorted keys and without those that are null: so the same body always reads the same. */
    private static String plain(byte[] body) throws IOException {
        try {
            return JSON.writeValueAsString(withoutNulls(JSON.readValue(body, Object.class)));
        } catch (IOException notJson) {
            return new String(body, StandardCharsets.UTF_8);
        }
    }

    private static Object withoutNulls(Object value) {
        if (!(value instanceof Map<?, ?> map)) {
            return value;
        }
        TreeMap<String, Object> kept = new TreeMap<>();
        map.forEach((key, inner) -> {
            if (inner != null) {
                kept.put(String.valueOf(key), withoutNulls(inner));
            }
        });
        return kept;
    }
}
