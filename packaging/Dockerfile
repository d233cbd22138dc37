# The image holds the static server, robust-ctl, CA certificates and their licenses, and runs as an unprivileged user.
# `scripts/image.sh` builds it.
#
# The listeners are open to the container's network, where clients must authenticate. Create the first
# user in the volume, or allow anonymous clients for a trial:
#
#   docker run --rm -v robust:/data robustmq init
#   docker run -v robust:/data -p 1883:1883 -p 9092:9092 -p 4222:4222 -p 5672:5672 -p 8081:8081 robustmq
#
#   docker run -e ROBUST_SERVER_SECURITY_ALLOW_REMOTE_WITHOUT_AUTHENTICATION=true \
#       -p 127.0.0.1:1883:1883 -p 127.0.0.1:4222:4222 robustmq
FROM scratch

COPY robust-server /robust-server
COPY robust-ctl /usr/local/bin/robust-ctl
COPY ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
COPY doc /usr/share/doc/robustmq
COPY --chown=65532:65532 data /data

ENV ROBUST_SERVER_DATA_DIR=/data \
    ROBUST_SERVER_MQTT_LISTEN=0.0.0.0:1883 \
    ROBUST_SERVER_KAFKA_LISTEN=0.0.0.0:9092 \
    ROBUST_SERVER_NATS_LISTEN=0.0.0.0:4222 \
    ROBUST_SERVER_AMQP_LISTEN=0.0.0.0:5672 \
    ROBUST_SERVER_ROCKETMQ_LISTEN=0.0.0.0:8081 \
    ROBUST_SERVER_ROCKETMQ_REMOTING_LISTEN=0.0.0.0:9876 \
    ROBUST_SERVER_HTTP_LISTEN=0.0.0.0:8088

USER 65532:65532
VOLUME /data
EXPOSE 1883 9092 4222 5672 8081 9876 9874 8088 15672
HEALTHCHECK --interval=10s --timeout=10s --start-period=60s CMD ["/robust-server", "healthcheck"]
ENTRYPOINT ["/robust-server"]
CMD ["start"]
