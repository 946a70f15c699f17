/* The clients of the scenarios. They are written in C because the guest is emulated, and an interpreter would be slow.
 *
 * Usage: client tcp|tls ADDRESS COMMAND ARGUMENT
 *
 *   ask REQUEST     Prints the reply to a request.
 *   fill MIB        Stores that much under new keys, and reads some of it back. Prints an ID of the keys.
 *   read ID         Reads the first large values of such a fill.
 *   idle COUNT      Opens connections that stay idle.
 *   readers COUNT   Opens connections that request large values, and read the replies slowly.
 *
 * The last two keep their connections in a background process.
 */

#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <netinet/tcp.h>
#include <openssl/ssl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum {
    /* One for each worker, so that all of them allocate their buffers. */
    CONNECTION_COUNT = 64,
    ROWS_PER_BATCH = 16,
    ROW_SIZE = 400,
    PAGE_COUNT = 20,
    PAGE_SIZE = 200000,
    SOURCE_SIZE = 2 << 20,
};

typedef struct {
    int socket;
    SSL *tls;
} Connection;

static struct sockaddr_in server;
static SSL_CTX *tls_context;
/* Values are slices of these. Only the text can be compressed. */
static char noise[SOURCE_SIZE], text[SOURCE_SIZE];
static char requests[2 << 20], reply[2 << 20];
static size_t requests_size;

#define APPEND(...) (requests_size += sprintf(requests + requests_size, __VA_ARGS__))

static void generate_sources(void) {
    unsigned long state = 1;
    for (size_t at = 0; at < SOURCE_SIZE; at += 4) {
        state = state * 6364136223846793005UL + 1;
        memcpy(noise + at, (char *)&state + 4, 4);
    }
    for (size_t at = 0; at < SOURCE_SIZE; at += 32) {
        memcpy(text + at, noise + rand() % 300 * 32, 32);
    }
}

static void append_set(const char *kind, long number, const char *source, int size) {
    APPEND("set %s:%d:%ld 0 0 %d noreply\r\n", kind, getpid(), number, size);
    memcpy(requests + requests_size, source + rand() % (SOURCE_SIZE - size), size);
    requests_size += size;
    APPEND("\r\n");
}

static void set_option(int socket, int level, int name, int value) {
    if (setsockopt(socket, level, name, &value, sizeof value) != 0) err(1, "setsockopt");
}

static int new_socket(void) {
    int descriptor = socket(AF_INET, SOCK_STREAM, 0);
    if (descriptor < 0) err(1, "socket");
    return descriptor;
}

static Connection connect_socket(int socket) {
    Connection connection = {socket, NULL};
    if (connect(socket, (struct sockaddr *)&server, sizeof server) != 0) err(1, "connect");
    if (tls_context) {
        connection.tls = SSL_new(tls_context);
        SSL_set_fd(connection.tls, socket);
        if (SSL_connect(connection.tls) != 1) errx(1, "the TLS handshake failed");
    }
    return connection;
}

/* Ends the requests with `mn`, whose reply marks the end of theirs. */
static void send_requests(Connection connection) {
    APPEND("mn\r\n");
    ssize_t sent = connection.tls ? SSL_write(connection.tls, requests, requests_size)
                                  : write(connection.socket, requests, requests_size);
    if (sent != (ssize_t)requests_size) errx(1, "the server closed a connection");
    requests_size = 0;
}

/* Returns the size of the reply without its end marker. */
static size_t receive_reply(Connection connection) {
    size_t size = 0;
    while (size < 4 || memcmp(reply + size - 4, "MN\r\n", 4) != 0) {
        ssize_t received = connection.tls ? SSL_read(connection.tls, reply + size, sizeof reply - size)
                                          : read(connection.socket, reply + size, sizeof reply - size);
        if (received <= 0) errx(1, "the server closed a connection");
        size += received;
    }
    return size - 4;
}

static void ask(const char *request) {
    Connection connection = connect_socket(new_socket());
    APPEND("%s\r\n", request);
    send_requests(connection);
    fwrite(reply, 1, receive_reply(connection), stdout);
}

/* Most of the bytes are noise, because compression is slow in the guest. */
static void fill(long size) {
    static const int sizes[] = {9000, 60000, 60000, 200000, 900000};
    Connection writers[CONNECTION_COUNT];
    generate_sources();
    for (int index = 0; index < CONNECTION_COUNT; index++) writers[index] = connect_socket(new_socket());
    for (long batch = 0; size > 0;) {
        int count = 0;
        for (; count < CONNECTION_COUNT && size > 0; count++, batch++) {
            for (int row = 0; row < ROWS_PER_BATCH; row++) {
                append_set("row", batch * ROWS_PER_BATCH + row, row % 2 ? text : noise, ROW_SIZE);
            }
            append_set("blob", batch, batch % 7 ? noise : text, sizes[batch % 5]);
            if (batch % 3 == 0) APPEND("get blob:%d:%ld\r\n", getpid(), rand() % (batch + 1));
            size -= requests_size;
            send_requests(writers[count]);
        }
        for (int index = 0; index < count; index++) {
            size_t reply_size = receive_reply(writers[index]);
            if (reply_size > 0 && reply[0] != 'V' && memcmp(reply, "END", 3) != 0) {
                errx(1, "unexpected reply: %.*s", (int)strcspn(reply, "\r"), reply);
            }
        }
    }
    printf("%d\n", getpid());
}

static void read_blobs(const char *fill_id) {
    Connection readers[CONNECTION_COUNT];
    for (int index = 0; index < CONNECTION_COUNT; index++) {
        readers[index] = connect_socket(new_socket());
        APPEND("get blob:%s:%d\r\n", fill_id, index);
        send_requests(readers[index]);
    }
    for (int index = 0; index < CONNECTION_COUNT; index++) receive_reply(readers[index]);
}

static void detach(void) {
    if (daemon(0, 0) != 0) err(1, "daemon");
}

static void hold_idle_connections(int count) {
    for (int index = 1; index <= count; index++) {
        Connection connection = connect_socket(new_socket());
        /* An occasional round trip keeps the listen backlog from overflowing. One on each connection would be slow. */
        if (index % 100 == 0) {
            send_requests(connection);
            receive_reply(connection);
        }
    }
    detach();
    pause();
}

static void read_slowly(int count) {
    generate_sources();
    Connection writer = connect_socket(new_socket());
    for (int page = 0; page < PAGE_COUNT; page++) {
        append_set("page", page, noise, PAGE_SIZE);
        send_requests(writer);
        if (receive_reply(writer) != 0) errx(1, "a page was not stored");
    }
    int sockets[count];
    for (int index = 0; index < count; index++) {
        sockets[index] = new_socket();
        /* With the defaults of loopback, the client's buffer would take the whole reply. */
        set_option(sockets[index], SOL_SOCKET, SO_RCVBUF, 64 << 10);
        set_option(sockets[index], IPPROTO_TCP, TCP_MAXSEG, 1460);
        Connection reader = connect_socket(sockets[index]);
        for (int page = 0; page < PAGE_COUNT; page++) APPEND("get page:%d:%d\r\n", getpid(), page);
        send_requests(reader);
    }
    detach();
    for (;;) {
        sleep(1);
        for (int index = 0; index < count; index++) recv(sockets[index], reply, 8 << 10, MSG_DONTWAIT);
    }
}

int main(int count, char **arguments) {
    if (count != 5) errx(2, "usage: client tcp|tls ADDRESS COMMAND ARGUMENT");
    const char *command = arguments[3];
    const char *argument = arguments[4];
    signal(SIGPIPE, SIG_IGN);
    server = (struct sockaddr_in){AF_INET, htons(11211), {inet_addr(arguments[2])}, {0}};
    if (strcmp(arguments[1], "tls") == 0) {
        tls_context = SSL_CTX_new(TLS_client_method());
        /* The emulated processor has no instructions for AES. */
        SSL_CTX_set_ciphersuites(tls_context, "TLS_CHACHA20_POLY1305_SHA256");
    }

    if (strcmp(command, "ask") == 0) ask(argument);
    else if (strcmp(command, "fill") == 0) fill(atol(argument) << 20);
    else if (strcmp(command, "read") == 0) read_blobs(argument);
    else if (strcmp(command, "idle") == 0) hold_idle_connections(atoi(argument));
    else if (strcmp(command, "readers") == 0) read_slowly(atoi(argument));
    else errx(2, "unknown command: %s", command);
    return 0;
}
