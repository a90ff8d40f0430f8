package hulse.function;

import com.google.gson.Gson;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.BufferedReader;
import java.io.FileDescriptor;
import java.io.FileInputStream;
import java.io.FileOutputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.InputStreamReader;
import java.io.OutputStream;
import java.io.UncheckedIOException;
import java.nio.charset.StandardCharsets;
import java.util.Map;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentLinkedQueue;

/** The socket to the worker, described in src/control.rs. The process exits when the worker closes it. */
final class Control {
    private static final Gson GSON = new Gson();
    private static final OutputStream OUT = new FileOutputStream(FileDescriptor.in);
    /** The requests that wait for their answers, which come in the same order. */
    private static final Queue<CompletableFuture<JsonObject>> ASKED = new ConcurrentLinkedQueue<>();

    private Control() {
    }

    /** Returns the start message. */
    static JsonObject open() throws IOException {
        var lines = new BufferedReader(new InputStreamReader(new FileInputStream(FileDescriptor.in), StandardCharsets.UTF_8));
        System.setIn(InputStream.nullInputStream());
        JsonObject start = JsonParser.parseString(lines.readLine()).getAsJsonObject();
        new Thread(() -> {
            try {
                lines.lines()
                        .map(line -> JsonParser.parseString(line).getAsJsonObject())
                        .filter(message -> message.get("type").getAsString().equals("state"))
                        .forEach(answer -> ASKED.remove().complete(answer));
            } finally {
                Runtime.getRuntime().halt(1);
            }
        }, "control").start();
        return start;
    }

    static synchronized void send(Map<String, ?> message) {
        try {
            OUT.write((GSON.toJson(message) + "\n").getBytes(StandardCharsets.UTF_8));
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    static synchronized CompletableFuture<JsonObject> ask(Map<String, ?> request) {
        var answer = new CompletableFuture<JsonObject>();
        ASKED.add(answer);
        send(request);
        return answer;
    }

    /** Tells the worker the chain of causes, and exits. */
    static void fail(Throwable error) {
        try {
            error.printStackTrace();
            var text = new StringBuilder(error.toString());
            for (Throwable cause = error.getCause(); cause != null && text.length() < 4000; cause = cause.getCause()) {
                text.append("; caused by ").append(cause);
            }
            send(Map.of("type", "failed", "error", shortened(text.toString())));
        } finally {
            Runtime.getRuntime().halt(1);
        }
    }

    static String shortened(String text) {
        return text.substring(0, Math.min(text.length(), 4000));
    }
}
