/* A preloaded library that blocks a thread for good when it receives the text HANG from a socket. */

#define _GNU_SOURCE
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

ssize_t recv(int socket, void *buffer, size_t size, int flags) {
    ssize_t received = recvfrom(socket, buffer, size, flags, NULL, NULL);
    while (received == 4 && memcmp(buffer, "HANG", 4) == 0) pause();
    return received;
}
