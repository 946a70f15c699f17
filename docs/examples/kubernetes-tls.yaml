# Values of the Helm chart for TLS and authentication, with the release name `cache` in the namespace `default`.
#
# 1. Create ca.pem, server.pem, server.key and users as in the guide to TLS and authentication. The certificate must be
#    valid for the name that clients use, and for the pod names:
#
#        sharded cluster    *.cache-larder.default.svc.cluster.local, cache-larder-discovery.default.svc.cluster.local
#        pair               *.cache-larder-nodes.default.svc.cluster.local
#
# 2. Add a user for replication, and put the files into a Secret:
#
#        (umask 077; openssl rand -hex 32 > replication.password)
#        larderd --hash-password replication < replication.password >> users
#        echo 'user replication +@all' >> users
#        kubectl create secret generic cache-secrets --from-file=users --from-file=replication.password \
#            --from-file=ca.crt=ca.pem --from-file=tls.crt=server.pem --from-file=tls.key=server.key
#
# 3. Apply this file, which replaces every pod:
#
#        helm upgrade cache CHART --reuse-values -f docs/examples/kubernetes-tls.yaml
#
# 4. Check the result. Every `larder` command in a pod now needs these flags. In a pair, the server name is
#    cache-larder-0.cache-larder-nodes.default.svc.cluster.local.
#
#        kubectl exec cache-larder-0 -- larder --tls-ca /etc/larder/secrets/ca.crt \
#            --tls-server-name cache-larder-0.cache-larder.default.svc.cluster.local \
#            --user replication --password-file /etc/larder/secrets/replication.password doctor
#
# When you or cert-manager change the users, the certificate or its CA in the Secret, the pods load them as soon as the
# files have arrived, which can take two minutes. Do not mount the Secret with subPath, because Kubernetes never updates
# such files.

# A cluster without replication does not need this section. If the nodes require client certificates, also set certFile
# and keyFile.
replication:
  user: replication
  passwordFile: /etc/larder/secrets/replication.password
  caFile: /etc/larder/secrets/ca.crt
extraArgs:
  - --auth-file=/etc/larder/secrets/users
  - --enable-sasl
  - --enable-ssl
  - --extended=ssl_chain_cert=/etc/larder/secrets/tls.crt,ssl_key=/etc/larder/secrets/tls.key
extraVolumes:
  - name: secrets
    secret: {secretName: cache-secrets, defaultMode: 0440}
extraVolumeMounts:
  - name: secrets
    mountPath: /etc/larder/secrets
