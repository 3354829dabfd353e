# A strategic merge patch that adds a standby to the StatefulSet `coordinator`. See docs/how-to/standby.md.
spec:
  replicas: 2
  template:
    spec:
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: coordinator}
      containers:
        - name: coordinator
          args: [coordinator, run, --config, /etc/fleetfed/coordinator.toml, --standby]
          volumeMounts:
            - {name: objects, mountPath: /var/lib/fleetfed-objects}
      volumes:
        - name: objects
          persistentVolumeClaim: {claimName: coordinator-objects}
